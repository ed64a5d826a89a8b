// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Builds the tc and XDP forwarding programs into one object, so that they share their maps.
//
// Large steps are global (`__noinline`) functions, which the verifier checks once. Inlined, they
// are checked again for every state of the caller, and Linux 7.3 then takes twelve seconds to load
// these programs.
#include "tc/tc.bpf.c"
#include "xdp/xdp.bpf.c"

char LICENSE[] SEC("license") = "Dual MIT/GPL";
