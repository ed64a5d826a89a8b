//! Switches the terminal to raw mode and the alternate screen. Restores the terminal whenever the
//! process exits, unless it is killed by SIGKILL.

use std::io::{self, Stdout, stdout};
use std::panic;
use std::process::exit;

use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::cursor::Show;
use ratatui::crossterm::execute;
use ratatui::crossterm::terminal::{
    EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode,
};

/// Rust's exit code for a panic.
const PANIC_EXIT_CODE: i32 = 101;

/// A guard that owns the terminal for drawing. Dropping the guard restores the terminal.
pub(super) struct TerminalGuard {
    pub(super) terminal: Terminal<CrosstermBackend<Stdout>>,
    _restore: RestoreOnDrop,
}

impl TerminalGuard {
    /// Enters raw mode and the alternate screen, and installs a panic hook that restores the
    /// terminal.
    ///
    /// # Errors
    /// Fails if there is no usable terminal.
    pub(super) fn enter() -> io::Result<Self> {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panicked| {
            // Restore the terminal so that the message is visible. Then exit, or other threads
            // would keep drawing.
            restore_terminal();
            report(panicked);
            exit(PANIC_EXIT_CODE);
        }));
        enable_raw_mode()?;
        let restore = RestoreOnDrop;
        execute!(stdout(), EnterAlternateScreen)?;
        Ok(Self {
            terminal: Terminal::new(CrosstermBackend::new(stdout()))?,
            _restore: restore,
        })
    }
}

struct RestoreOnDrop;

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Leaves the alternate screen and raw mode. Errors are ignored, since they mean the terminal is
/// gone.
fn restore_terminal() {
    let _ = execute!(stdout(), LeaveAlternateScreen, Show);
    let _ = disable_raw_mode();
}

#[cfg(test)]
mod tests {
    use std::env::{current_exe, var_os};
    use std::process::{Command, Stdio};

    use super::*;

    const PANICS: &str = "VIADUCT_TEST_PANICS";

    /// Checks that a panic restores the terminal and leaves the panic message visible. The test
    /// runs itself again in a pseudo-terminal, and that second process panics.
    #[test]
    fn a_panic_gives_the_terminal_back() {
        if var_os(PANICS).is_some() {
            let _held = TerminalGuard::enter().expect("a terminal");
            let other = std::thread::spawn(|| panic!("this is said"));
            let _ = other.join();
            unreachable!("the program has ended");
        }
        let program = current_exe().expect("its path");
        let name = "top::terminal::tests::a_panic_gives_the_terminal_back";
        let line = format!(
            "'{}' --exact {name} --nocapture; stty -a",
            program.display()
        );
        let mut script = Command::new("script");
        script.args(["-q", "-c", &line, "/dev/null"]);
        script
            .env(PANICS, "1")
            .env("TERM", "xterm")
            .env("SHELL", "/bin/sh");
        let output = script.stdin(Stdio::null()).output().expect("script runs");
        let said = String::from_utf8_lossy(&output.stdout);
        let (_, after) = said.split_once("\x1b[?1049l").expect("it left the screen");
        assert!(after.contains("this is said"), "{said:?}");
        assert!(
            after.contains(" icanon") && after.contains(" echo "),
            "{said:?}"
        );
    }
}
