//! `viaduct`: an overlay router for Kubernetes nodes.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    viaduct_cli::main(env!("VIADUCT_COMMIT"))
}
