//! Shell completions and man pages, generated from the definition of the command line.

#[cfg(test)]
mod examples;
#[cfg(test)]
mod golden;
#[cfg(test)]
#[path = "../../../../tests/manual/markdown.rs"]
mod markdown;
#[cfg(test)]
#[path = "../../../../tests/manual/shell.rs"]
mod shell;

use std::path::Path;

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use super::Cli;
use crate::output::print::write_stdout;

/// Prints the completion script for `shell`.
pub(super) fn completions(shell: Shell) -> anyhow::Result<()> {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "viaduct", &mut text);
    write_stdout(&String::from_utf8_lossy(&text))
}

/// Writes a man page for each command into `directory`.
pub(super) fn pages(directory: &Path) -> anyhow::Result<()> {
    let written = clap_mangen::generate_to(Cli::command(), directory);
    written.with_context(|| format!("cannot write manual pages into {}", directory.display()))
}
