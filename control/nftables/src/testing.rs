//! Helpers for the tests that use a real kernel.

use std::io::Write as _;
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, unshare};

use crate::netlink::socket::NftSocket;

/// Runs `test` on a thread that has a new network namespace, with a socket in that namespace.
pub(crate) fn in_namespace<T: Send>(test: impl FnOnce(&NftSocket) -> T + Send) -> T {
    crate::needs::root();
    let thread = || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
        test(&NftSocket::open().expect("a socket"))
    };
    std::thread::scope(|scope| scope.spawn(thread).join().expect("the test passes"))
}

/// Runs an `nft` script, and returns its output.
pub(crate) fn nft(script: &str) -> String {
    let mut command = Command::new("nft");
    command.args(["-f", "-"]).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).spawn().expect("nft runs");
    let input = child.stdin.take();
    (input.expect("a pipe").write_all(script.as_bytes())).expect("nft reads");
    let output = child.wait_with_output().expect("nft ends");
    assert!(output.status.success(), "{script}");
    String::from_utf8(output.stdout).expect("text")
}
