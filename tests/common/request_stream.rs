//! A steady stream of DNS queries or ARP requests, in which every request must get a reply.

use super::{Namespace, PYTHON, Process, script};

/// A client that sends 50 requests a second until it is dropped, and never retransmits one.
pub struct RequestStream(Process);

impl RequestStream {
    /// Starts querying the IPv4 address `server` for the name of the `kube-dns` Service.
    #[track_caller]
    pub fn dns(client: &Namespace, server: &str) -> Self {
        Self::start(client, &["dns", server])
    }

    /// Starts broadcasting ARP requests for `address`, which must resolve to `mac`.
    #[track_caller]
    pub fn arp(client: &Namespace, address: &str, mac: &str) -> Self {
        Self::start(client, &["arp", address, mac])
    }

    #[track_caller]
    fn start(client: &Namespace, arguments: &[&str]) -> Self {
        let mut command = client.command(PYTHON);
        command.arg(script("request_stream.py")).args(arguments);
        let mut stream = Self(Process::start_with_input(command));
        stream.assert_no_loss("at the start of the stream");
        stream
    }

    /// Asserts that all requests so far, and those of the next half second, get a reply. A reply
    /// may be ten seconds late.
    #[track_caller]
    pub fn assert_no_loss(&mut self, when: &str) {
        self.0.write("report\n");
        assert_eq!(self.0.line(), "[]", "requests without a reply {when}");
    }
}
