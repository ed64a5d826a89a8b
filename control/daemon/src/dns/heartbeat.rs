//! Tells nftables that the DNS server or proxy is alive, with marked packets on loopback.
//! Without them, the rules in `control/reconciler/src/ruleset/dns.rs` send queries elsewhere.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Mutex, MutexGuard, PoisonError};

use socket2::SockRef;
use viaduct_fib::HeartbeatMarks;

/// The sender of one server's heartbeat packets.
pub(crate) struct Heartbeat {
    marks: HeartbeatMarks,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The UDP socket on which heartbeats are sent. The socket is connected to its own address.
    /// This field is `None` until the socket has been opened.
    socket: Option<UdpSocket>,
    is_stopped: bool,
    /// The error of the last heartbeat, if it failed.
    problem: Option<String>,
}

impl Heartbeat {
    pub(crate) fn new(marks: HeartbeatMarks) -> Self {
        let state = Mutex::default();
        Self { marks, state }
    }

    /// Sends one heartbeat. If `is_ready` is set and `stop` has not been called, DNS queries go to
    /// this node's DNS server for the next second. Otherwise they go to the fallback DNS servers.
    pub(crate) fn beat(&self, is_ready: bool) {
        let mut state = self.lock();
        let mark = if is_ready && !state.is_stopped {
            self.marks.alive
        } else {
            self.marks.stopping
        };
        state.problem = state.send(mark).err().map(|error| {
            format!(
                "queries go to the fallback servers: cannot send the DNS heartbeat to 127.0.0.1: \
                 {error}"
            )
        });
    }

    /// Stops the heartbeat, so that DNS queries go to the fallback DNS servers until another agent
    /// starts.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.is_stopped = true;
        // After a failure, the last heartbeat expires within a second.
        let _ = state.send(self.marks.stopping);
    }

    /// Returns why the last heartbeat failed, if it did.
    pub(crate) fn problem(&self) -> Option<String> {
        self.lock().problem.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn send(&mut self, mark: u32) -> io::Result<()> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => open()?,
        };
        let socket = &*self.socket.insert(socket);
        SockRef::from(socket).set_mark(mark)?;
        match socket.send(&[]) {
            // A host firewall dropped the packet, after Viaduct's rule had seen it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => return Err(error),
            Ok(_) => while socket.recv(&mut [0]).is_ok() {},
        }
        Ok(())
    }
}

fn open() -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(socket.local_addr()?)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
