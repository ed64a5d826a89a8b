//! The byte stream that a BGP peer sends.

use std::sync::Arc;
use std::time::Instant;

use viaduct_bgp::{NextHops, Peer, Routes, Session, SessionError};

/// Asserts that the outcome does not depend on how TCP segments the stream, and that a peer cannot
/// make the output grow. Accepts a stream that establishes a session.
pub(crate) fn check(data: &[u8]) -> bool {
    let whole = run(data, usize::MAX);
    assert_eq!(whole, run(data, 1));
    whole.0 == Ok(true)
}

/// Returns whether the session is established, and its output after the OPEN.
fn run(data: &[u8], segment: usize) -> (Result<bool, SessionError>, Vec<u8>) {
    let peer = Peer {
        address: ([192, 0, 2, 254], 179).into(),
        source: None,
        local_asn: 4_200_000_000,
        remote_asn: 65000,
        router_id: None,
        next_hops: NextHops::default().with([0xfd00, 0, 0, 0, 0, 0, 0, 1].into()),
        hold_time: 90,
        keepalive_time: None,
        restart_time: Some(120),
        multihop: false,
        password_file: None,
        bfd: None,
    };
    let now = Instant::now();
    let mut session = Session::new(peer, [192, 0, 2, 1].into(), true, now);
    session.sent(session.output().len(), now);
    let result = data
        .chunks(segment)
        .try_for_each(|it| session.receive(it, now));
    let mut output = session.output().to_vec();
    session.sent(output.len(), now);
    let routes = ["203.0.113.1/32", "2001:db8::1/128"]
        .map(|it| (it.parse().expect("a prefix"), Arc::default()));
    session
        .poll(&Arc::new(Routes::from(routes)), now)
        .expect("no time has passed");
    output.extend(session.output());
    assert!(output.len() < 512, "{} bytes of output", output.len());
    (result.map(|()| session.is_established()), output)
}
