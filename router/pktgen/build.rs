//! Compiles the eBPF programs of the generator and the receivers.
#[path = "../bpf/compile.rs"]
mod compile;

fn main() {
    compile::compile("bpf/pktgen.bpf.c", "pktgen.bpf.o");
}
