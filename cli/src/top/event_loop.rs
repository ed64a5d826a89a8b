//! The event loop of `viaduct top`. Separate threads wait for key presses, for signals and for the
//! agent's replies, which can be slow.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Instant;

use anyhow::Context;
use nix::sys::signal::{SigSet, Signal};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use viaduct_daemon::report::AgentSnapshot;

use super::screen::Screen;
use super::terminal::TerminalGuard;
use super::{BACKOFF_FACTOR, POLL_INTERVAL, take_sample};
use crate::client::AgentClient;

/// An event that wakes the loop.
enum UiEvent {
    /// A key press.
    Key(KeyCode),
    /// The terminal was resized.
    Resized,
    /// The result of polling the agent.
    Sample(Box<anyhow::Result<AgentSnapshot>>),
    Quit,
}

/// Runs the interactive screen until a key or a signal ends it.
///
/// # Errors
/// Fails if signals cannot be blocked or the terminal cannot be drawn on.
pub(super) fn run(agent: AgentClient, first: AgentSnapshot) -> anyhow::Result<()> {
    let signals = [
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
        Signal::SIGQUIT,
    ];
    let signals: SigSet = signals.into_iter().collect();
    // New threads inherit the signal mask, so only the waiting thread receives these signals.
    signals.thread_block().context("cannot catch signals")?;
    let mut guard = TerminalGuard::enter().context("cannot draw on this terminal")?;
    let (sender, events) = mpsc::channel();
    let (ending, keys) = (sender.clone(), sender.clone());
    thread::spawn(move || {
        let _ = signals.wait();
        let _ = ending.send(UiEvent::Quit);
    });
    thread::spawn(move || read_keys(&keys));
    thread::spawn(move || poll_agent(&agent, &sender));
    let mut screen = Screen::new(first);
    loop {
        let drawn = guard.terminal.draw(|frame| screen.draw(frame));
        drawn.context("cannot draw on this terminal")?;
        match events.recv_timeout(POLL_INTERVAL) {
            Ok(UiEvent::Key(KeyCode::Char('q')) | UiEvent::Quit)
            | Err(RecvTimeoutError::Disconnected) => {
                return Ok(());
            }
            Ok(UiEvent::Key(key)) => screen.handle_key(key),
            Ok(UiEvent::Sample(sample)) => screen.update(*sample),
            Ok(UiEvent::Resized) | Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

fn read_keys(sender: &Sender<UiEvent>) {
    loop {
        let ui_event = match event::read() {
            Ok(Event::Key(key)) if key.kind == KeyEventKind::Release => continue,
            Ok(Event::Key(key)) if key.modifiers.contains(KeyModifiers::CONTROL) => {
                if key.code != KeyCode::Char('c') {
                    continue;
                }
                UiEvent::Quit
            }
            Ok(Event::Key(key)) => UiEvent::Key(key.code),
            Ok(Event::Resize(..)) => UiEvent::Resized,
            Ok(_) => continue,
            // The terminal was closed.
            Err(_) => UiEvent::Quit,
        };
        let ends = matches!(ui_event, UiEvent::Quit);
        if sender.send(ui_event).is_err() || ends {
            return;
        }
    }
}

fn poll_agent(agent: &AgentClient, sender: &Sender<UiEvent>) {
    let mut delay = POLL_INTERVAL;
    loop {
        thread::sleep(delay);
        let since = Instant::now();
        let sample = Box::new(take_sample(agent));
        if sender.send(UiEvent::Sample(sample)).is_err() {
            return;
        }
        delay = POLL_INTERVAL.max(since.elapsed() * BACKOFF_FACTOR);
    }
}
