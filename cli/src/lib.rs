//! The `viaduct` command line: arguments, text output, `top` and the kubectl plugin.
//!
//! Start reading at [`main`] in `commands`, where `Cli` defines the subcommands. Most of them send
//! one request to the agent's control socket with `client::AgentClient`, and render the reply with
//! a function from `output`. The `viaduct-api` crate defines the requests and replies. `run`,
//! `check` and `cleanup` call the `viaduct-daemon` crate directly.
#![forbid(unsafe_code)]
// `println!` panics on a closed pipe; `output::print::write_stdout` does not.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod bugreport;
mod client;
mod commands;
#[cfg(test)]
#[path = "../../tests/golden/file.rs"]
mod golden_file;
mod kubectl;
mod output;
mod pcapng;
mod probe;
mod top;

pub use self::commands::main;
