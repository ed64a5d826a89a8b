//! Compiles the BPF programs.
#[path = "bpf/compile.rs"]
mod compile;

fn main() {
    println!("cargo:rerun-if-changed=bpf");
    compile::compile("bpf/forwarding.bpf.c", "forwarding.bpf.o");
    compile::compile("bpf/services/udp_flows.bpf.c", "udp_flows.bpf.o");
    compile::compile("bpf/services/reset_timeout.bpf.c", "reset_timeout.bpf.o");
    compile::compile("bpf/policy/local_input.bpf.c", "local_input.bpf.o");
    compile::compile("bpf/workers/leases.bpf.c", "leases.bpf.o");
    compile::compile("bpf/workers/memif_tap.bpf.c", "memif_tap.bpf.o");
    compile::compile("bpf/services/sockets.bpf.c", "sockets.bpf.o");
    compile::compile("bpf/dsr/dsr.bpf.c", "dsr.bpf.o");
    compile::compile("bpf/dsr/dsr_conntrack.bpf.c", "dsr_conntrack.bpf.o");
    compile::compile("bpf/encryption/encryption.bpf.c", "encryption.bpf.o");
    compile::compile("bpf/encryption/confinement.bpf.c", "confinement.bpf.o");
}
