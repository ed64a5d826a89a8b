//! The client and server that run in the test pods of `kubectl viaduct connectivity`. Probes use
//! TCP, UDP or MTU-sized UDP packets, and target an address or a DNS name.

mod client;
mod server;

use serde::{Deserialize, Serialize};

pub(crate) use self::client::{MAX_PROBES, run_probes};
pub(crate) use self::server::serve;

/// The minimum size of a UDP probe request in bytes, which is also the maximum size of a reply. A
/// reply is therefore never larger than its request, so spoofed requests cannot be used for traffic
/// amplification.
const MIN_REQUEST_LEN: usize = 100;
/// Length of the nonce that matches a UDP reply to its request.
const NONCE_LEN: usize = 8;

/// One connectivity probe: its target, protocol and timeout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProbeSpec {
    /// The target: an IP address, or a DNS name to resolve in the pod.
    pub(crate) to: String,
    pub(crate) port: u16,
    pub(crate) how: ProbeMode,
    /// Whether to resolve a name to IPv6 instead of IPv4.
    #[serde(default)]
    pub(crate) v6: bool,
    /// Timeout in milliseconds.
    pub(crate) patience_ms: u64,
}

/// The protocol and packet size of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProbeMode {
    Tcp,
    Udp,
    /// UDP packets as large as the path MTU, sent with fragmentation disabled.
    Whole,
}

/// The outcome of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "lowercase")]
pub(crate) enum ProbeOutcome {
    /// The named server replied.
    From { server: String },
    /// The probe timed out.
    Silent,
    /// The connection was refused, by a TCP reset or an ICMP error.
    Refused,
    /// A path MTU black hole: packets of up to `bytes` bytes arrive, but packets of `wanted` bytes
    /// are silently lost.
    Short { bytes: usize, wanted: usize },
    /// DNS resolution failed.
    Nameless { text: String },
    /// The probe failed with another error.
    Failed { text: String },
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::thread;

    use super::*;

    fn probe(to: &str, port: u16, mode: ProbeMode) -> ProbeSpec {
        ProbeSpec {
            to: to.into(),
            port,
            how: mode,
            v6: false,
            patience_ms: 5000,
        }
    }

    #[test]
    fn server_replies_in_every_probe_mode() {
        // Find a port that is free for both TCP and UDP.
        let port = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
            let port = tcp.local_addr().expect("its number").port();
            if UdpSocket::bind(("127.0.0.1", port)).is_ok() {
                break port;
            }
        };
        thread::spawn(move || serve(port, "it"));
        let probes = [ProbeMode::Tcp, ProbeMode::Udp, ProbeMode::Whole];
        let mut probes = probes.map(|how| probe("127.0.0.1", port, how)).to_vec();
        probes.push(probe("localhost", port, ProbeMode::Tcp));
        let it = ProbeOutcome::From {
            server: "it".into(),
        };
        // Retry, because the server may not be listening yet.
        let answered = (0..500).any(|_| {
            thread::sleep(std::time::Duration::from_millis(20));
            run_probes(&probes).iter().all(|answer| *answer == it)
        });
        assert!(answered, "{:?}", run_probes(&probes));
    }

    #[test]
    fn timeout_refusal_and_dns_failure_are_distinguished() {
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = silent.local_addr().expect("its number").port();
        let mut patient = probe("127.0.0.1", port, ProbeMode::Tcp);
        patient.patience_ms = 50;
        let closed = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let refused = closed.local_addr().expect("its number").port();
        // Connected to itself, the socket keeps its port, and other senders get port unreachable.
        closed.connect(("127.0.0.1", refused)).expect("connected");
        let answers = run_probes(&[
            patient,
            probe("127.0.0.1", refused, ProbeMode::Udp),
            probe("no..name", 80, ProbeMode::Tcp),
        ]);
        assert_eq!(answers[..2], [ProbeOutcome::Silent, ProbeOutcome::Refused]);
        assert!(
            matches!(answers[2], ProbeOutcome::Nameless { .. }),
            "{answers:?}"
        );
    }
}
