//! A mock upstream DNS server that records the queries it receives.
#![allow(dead_code, unreachable_pub, reason = "each test uses a part")]

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;

use hickory_proto::op::{Message, Metadata, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

/// The queries that the mock server has received. Each is stored as the string `name type` and the
/// DNS message ID. A retransmission has the same ID, so it is not counted again.
pub type QueryLog = Arc<Mutex<BTreeSet<(String, u16)>>>;

/// Returns the queries that the mock server has received, each formatted as `name type`. Loop
/// probes are left out.
pub fn queries(received: &QueryLog) -> Vec<String> {
    let received = received.lock().expect("sound");
    let queries = received.iter().map(|(query, _)| query.clone());
    queries.filter(|it| !it.starts_with("loop-")).collect()
}

/// Starts a mock upstream DNS server that runs until the test process exits. The response depends
/// only on the first label of the queried name: `www` and `mail` have an A record, `large` has TXT
/// records that are too large for UDP, and `broken` gets SERVFAIL. Other names get NXDOMAIN.
pub fn upstream(at: SocketAddr) -> QueryLog {
    let received = QueryLog::default();
    let datagrams = UdpSocket::bind(at).expect("a socket");
    let streams = TcpListener::bind(at).expect("a listener");
    let log = Arc::clone(&received);
    thread::spawn(move || {
        let mut packet = [0; 4096];
        while let Ok((length, client)) = datagrams.recv_from(&mut packet) {
            let answer = answer(&packet[..length], &log, 1232);
            let _ = datagrams.send_to(&answer, client);
        }
    });
    let log = Arc::clone(&received);
    thread::spawn(move || {
        for mut stream in streams.incoming().flatten() {
            let log = Arc::clone(&log);
            thread::spawn(move || {
                let mut length = [0; 2];
                while stream.read_exact(&mut length).is_ok() {
                    let mut packet = vec![0; usize::from(u16::from_be_bytes(length))];
                    stream.read_exact(&mut packet).expect("a whole question");
                    let answer = answer(&packet, &log, usize::from(u16::MAX));
                    let length = u16::try_from(answer.len()).expect("short").to_be_bytes();
                    stream
                        .write_all(&[&length[..], &answer].concat())
                        .expect("sent");
                }
            });
        }
    });
    received
}

/// Starts a mock upstream that responds to every query with REFUSED, until the test process exits.
pub fn refusing(at: SocketAddr) {
    let socket = UdpSocket::bind(at).expect("a socket");
    thread::spawn(move || {
        let mut packet = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut packet) {
            // Echo the query as a response with RCODE 5, REFUSED (RFC 1035, section 4.1.1).
            packet[2] |= 0x80;
            packet[3] = 5;
            let _ = socket.send_to(&packet[..length], client);
        }
    });
}

fn answer(packet: &[u8], received: &QueryLog, max_size: usize) -> Vec<u8> {
    let request = Message::from_vec(packet).expect("a question");
    let question = request.queries[0].clone();
    let name = question.name().clone();
    received
        .lock()
        .expect("sound")
        .insert((format!("{name} {}", question.query_type()), request.id));
    let mut answer = Message::response(request.id, request.op_code);
    answer.metadata = Metadata::response_from_request(&request.metadata);
    answer.add_query(question.clone());
    let first = name
        .iter()
        .next()
        .map(<[u8]>::to_ascii_lowercase)
        .unwrap_or_default();
    let data = match (&first[..], question.query_type()) {
        (b"www" | b"mail", RecordType::A) => vec![RData::A(A::new(192, 0, 2, 80))],
        (b"large", RecordType::TXT) => {
            let text = |n| RData::TXT(TXT::try_from(format!("{n:0200}")).expect("short"));
            (0..20).map(text).collect()
        }
        _ => Vec::new(),
    };
    let known = matches!(&first[..], b"www" | b"mail" | b"large");
    answer.metadata.response_code = match &first[..] {
        b"broken" => ResponseCode::ServFail,
        _ if known => ResponseCode::NoError,
        _ => ResponseCode::NXDomain,
    };
    if data.is_empty() {
        let nobody = Name::root();
        let soa = SOA::new(nobody.clone(), nobody, 1, 1, 1, 1, 60);
        answer.add_authority(Record::from_rdata(name.base_name(), 60, RData::SOA(soa)));
    }
    answer.add_answers(
        data.into_iter()
            .map(|it| Record::from_rdata(name.clone(), 60, it)),
    );
    let bytes = answer.to_vec().expect("an answer");
    if bytes.len() > max_size {
        return answer.truncate().to_vec().expect("an answer");
    }
    bytes
}
