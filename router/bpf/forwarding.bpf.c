// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Builds the tc and XDP forwarding programs into one object, so that they share their maps.
//
// The sources are grouped by job. Each `.bpf.c` file that is not included here is its own object.
//
//   base/        packet parsing, checksums, hashes, marks, verdicts and map macros
//   tc/          the tc programs, by interface and direction
//   xdp/         the XDP programs, which feed the workers' AF_XDP sockets
//   forward/     the FIB, anti-spoofing, VXLAN, native routing and redirects
//   flow/        the flow table, and its exchange with nftables and the agent
//   policy/      network policy evaluation, and the interlock
//   services/    socket load balancing, NodePorts, UDP Services and NAT offload
//   workers/     the steering filter, upcalls, heartbeats, leases and memif
//   monitor/     counters, flow accounting and packet capture
//   dsr/         direct server return
//   encryption/  steering through WireGuard, and dropping packets that would evade it
//
// Large steps are global (`__noinline`) functions, which the verifier checks once. Inlined, they
// are checked again for every state of the caller, and Linux 7.3 then takes twelve seconds to load
// these programs.
#include "tc/tc.bpf.c"
#include "xdp/xdp.bpf.c"

char LICENSE[] SEC("license") = "Dual MIT/GPL";
