//! A mock upstream DNS server whose behaviour each test defines.
#![allow(unreachable_pub, reason = "included by path")]

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;

use hickory_proto::op::{Message, Metadata, ResponseCode};
use hickory_proto::rr::Record;

use crate::client::{address, read_tcp, write_tcp};

/// A query that the mock has received.
#[derive(Clone)]
pub struct Seen {
    pub request: Message,
    /// The queried name in lower case.
    pub name: String,
    pub is_tcp: bool,
    pub source_port: u16,
}

impl Seen {
    /// Builds the response of a recursive server.
    pub fn response(&self, code: ResponseCode, answers: Vec<Record>) -> Message {
        let mut response = Message::response(self.request.id, self.request.op_code);
        response.metadata = Metadata::response_from_request(&self.request.metadata);
        response.metadata.recursion_available = true;
        response.metadata.response_code = code;
        response.queries.clone_from(&self.request.queries);
        response.edns.clone_from(&self.request.edns);
        response.answers = answers;
        response
    }
}

/// A mock upstream, which runs until the test process exits.
pub struct Scripted {
    pub at: SocketAddr,
    log: Arc<Mutex<Vec<Seen>>>,
}

impl Scripted {
    /// Starts a mock upstream DNS server that responds to each query with the packets that `script`
    /// returns. The mock answers forwarding-loop probes without calling `script`.
    pub fn start(script: impl Fn(&Seen) -> Vec<Vec<u8>> + Send + Sync + 'static) -> Self {
        let (at, log) = (address(), Arc::new(Mutex::new(Vec::new())));
        let shared_log = Arc::clone(&log);
        let respond = Arc::new(move |request: Message, client: SocketAddr, is_tcp: bool| {
            let seen = Seen {
                name: request.queries[0].name().to_lowercase().to_ascii(),
                request,
                is_tcp,
                source_port: client.port(),
            };
            if seen.name.starts_with("loop-") {
                return packets(&seen.response(ResponseCode::NXDomain, Vec::new()));
            }
            shared_log.lock().expect("a lock").push(seen.clone());
            script(&seen)
        });
        let respond_tcp = Arc::clone(&respond);
        let socket = UdpSocket::bind(at).expect("a socket");
        let listener = TcpListener::bind(at).expect("a listener");
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length, client)) = socket.recv_from(&mut buffer) {
                let request = Message::from_vec(&buffer[..length]).expect("a query");
                for packet in respond(request, client, false) {
                    let _ = socket.send_to(&packet, client);
                }
            }
        });
        thread::spawn(move || {
            while let Ok((mut stream, client)) = listener.accept() {
                for packet in respond_tcp(read_tcp(&mut stream), client, true) {
                    write_tcp(&mut stream, &packet);
                }
            }
        });
        Self { at, log }
    }

    /// Returns the queries for names that end in `suffix`, without retransmissions.
    pub fn seen(&self, suffix: &str) -> Vec<Seen> {
        let mut all: Vec<Seen> = self.log.lock().expect("a lock").clone();
        all.retain(|it| it.name.ends_with(suffix));
        all.sort_by_key(|it| (it.request.id, it.source_port));
        all.dedup_by_key(|it| (it.request.id, it.source_port));
        all
    }
}

/// Encodes `response`, and returns a list that contains only that packet.
pub fn packets(response: &Message) -> Vec<Vec<u8>> {
    vec![response.to_vec().expect("a response")]
}
