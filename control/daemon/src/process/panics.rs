//! Logs every panic, and detects when one has ended an essential thread, so that the agent can
//! exit.
//!
//! Without such a thread the agent would look healthy but do only part of its work. Without
//! `kubernetes`, for example, it would enforce stale policies forever. Worker panics are reported
//! by the datapath's health check instead.

use std::cell::RefCell;
use std::sync::OnceLock;
use std::thread;

/// The names of the threads that must run for as long as the agent does. A panic in any other
/// thread reaches the code that waits for the thread's result.
const ESSENTIAL_THREADS: [&str; 7] = [
    "announcer",
    "dns",
    "dns-proxy",
    "flows",
    "http",
    "kubernetes",
    "nftables",
];

/// The name and panic message of the first essential thread that ended after a panic. A thread is
/// essential if it must run for as long as the agent does.
static LOST: OnceLock<String> = OnceLock::new();

/// A thread's most recent panic. It is reported only when the thread ends, because a thread keeps
/// running after one of its tokio tasks panics.
struct LastPanic(Option<String>);

impl Drop for LastPanic {
    fn drop(&mut self) {
        if let Some(text) = self.0.take() {
            let _ = LOST.set(text);
        }
    }
}

thread_local! {
    static LAST: RefCell<LastPanic> = const { RefCell::new(LastPanic(None)) };
}

/// Installs a panic hook that logs each panic with its message and location. The hook also records
/// the panic for [`lost_thread`].
pub(crate) fn install_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let name = thread.name().unwrap_or("?");
        tracing::error!(thread = name, "{panic}");
        let payload = panic.payload();
        let message = (payload.downcast_ref::<&str>().copied())
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        remember(name, message.unwrap_or("no panic message"));
    }));
}

fn remember(thread: &str, message: &str) {
    if ESSENTIAL_THREADS.contains(&thread) {
        let text = format!("the thread {thread} has panicked: {message}");
        // This fails only while the thread is ending anyway.
        let _ = LAST.try_with(|last| last.borrow_mut().0 = Some(text));
    }
}

/// Returns the name and panic message of an essential thread that has ended, if there is one.
pub(crate) fn lost_thread() -> Option<String> {
    LOST.get().cloned()
}

/// Test hook: panics if the file `$VIADUCT_TEST_PANIC/<node>` contains the current thread's name.
#[cfg(debug_assertions)]
pub(crate) fn inject_panic(node: &str) {
    let Some(directory) = std::env::var_os("VIADUCT_TEST_PANIC") else {
        return;
    };
    if let Ok(wanted) = std::fs::read_to_string(std::path::Path::new(&directory).join(node)) {
        let is_wanted = thread::current().name() == Some(&wanted);
        assert!(!is_wanted, "provoked by a test");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_needed_thread_that_has_ended_is_lost() {
        for name in ["container", "dns"] {
            let survives = move || {
                remember(name, "a fault");
                assert_eq!(lost_thread(), None);
            };
            thread::spawn(survives).join().expect("no panic");
        }
        let lost = lost_thread().expect("a lost thread");
        assert_eq!(lost, "the thread dns has panicked: a fault");
    }
}
