//! Simulates a router and a clock around one session. The router's messages are written out from
//! the RFCs, so they do not depend on the codec.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use viaduct_bgp::{Attributes, NextHops, Peer, Routes, Session, SessionError};

/// IPv4, IPv6, graceful restart, the four-octet AS 65000, and an unassigned capability.
const CAPABILITIES: &str = "010400010001 010400020001 40020078 41040000fde8 c80100";
const END_OF_RIB: [&str; 2] = ["02 0000 0000", "02 0000 0007 900f0003 000201"];

fn hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    let octet = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(octet).collect()
}

/// Prepends the marker and the length to a type and a body.
fn framed(text: &str) -> Vec<u8> {
    hex(&format!(
        "{}{:04x}{text}",
        "ff".repeat(16),
        18 + hex(text).len()
    ))
}

fn open(hold: u16, capabilities: &str) -> Vec<u8> {
    let length = hex(capabilities).len();
    framed(&format!(
        "01 04 fde8 {hold:04x} c0000232 {:02x} 02{length:02x} {capabilities}",
        length + 2
    ))
}

fn has(message: &[u8], part: &str) -> bool {
    let part = hex(part);
    message.windows(part.len()).any(|it| it == part)
}

/// Returns `count` host routes in each family.
fn routes(count: u16, attributes: Attributes) -> Arc<Routes> {
    let attributes = Arc::new(attributes);
    let addresses = (0..count).flat_map(|n| {
        let v6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, n);
        [
            IpAddr::V4(Ipv4Addr::from(0xc612_0000 + u32::from(n))),
            v6.into(),
        ]
    });
    Arc::new(
        addresses
            .map(|it| (it.into(), attributes.clone()))
            .collect(),
    )
}

struct Simulation {
    session: Session,
    routes: Arc<Routes>,
    now: Instant,
}

impl Simulation {
    fn new(local_asn: u32, restarted: bool) -> Self {
        let peer = Peer {
            address: "192.0.2.50:179".parse().unwrap(),
            source: None,
            local_asn,
            remote_asn: 65000,
            router_id: None,
            next_hops: NextHops::default().with("fd00::1".parse().unwrap()),
            hold_time: 90,
            keepalive_time: None,
            restart_time: Some(120),
            multihop: false,
            password_file: None,
            bfd: None,
        };
        let now = Instant::now();
        let session = Session::new(peer, [192, 0, 2, 1].into(), restarted, now);
        Self {
            session,
            routes: routes(1, Attributes::default()),
            now,
        }
    }

    /// Completes the handshake one byte at a time. The routes are not sent yet.
    fn established(local_asn: u32, open: &[u8]) -> Self {
        let mut it = Self::new(local_asn, true);
        it.read();
        open.chunks(1).for_each(|byte| it.send(byte).unwrap());
        assert_eq!(it.read(), [[4]]);
        it.send(&framed("04")).unwrap();
        assert!(it.session.is_established());
        it
    }

    fn send(&mut self, bytes: &[u8]) -> Result<(), SessionError> {
        self.session.receive(bytes, self.now)
    }

    fn wait(&mut self, seconds: u64) -> Result<(), SessionError> {
        self.now += Duration::from_secs(seconds);
        self.session.poll(&self.routes, self.now)
    }

    /// Returns the type and body of each pending message.
    fn read(&mut self) -> Vec<Vec<u8>> {
        self.wait(0).unwrap();
        let mut all = Vec::new();
        while let output @ [_, ..] = self.session.output() {
            let length = usize::from(u16::from_be_bytes([output[16], output[17]]));
            assert!(length <= 4096, "{length}");
            all.push(output[18..length].to_vec());
            self.session.sent(length, self.now);
        }
        all
    }
}

#[test]
fn the_open_has_the_restart_notification_and_forwarding_bits() {
    for (restarted, flags) in [(true, "c078"), (false, "4078")] {
        let open = &Simulation::new(4_200_000_000, restarted).read()[0];
        assert!(open.starts_with(&hex("01 04 5ba0 005a c0000201")));
        assert!(has(open, "4104 fa56ea00"));
        assert!(has(open, &format!("400a {flags} 00010180 00020180")));
    }
}

/// The router sends no End-of-RIB of its own, and no time passes.
#[test]
fn end_of_rib_follows_all_routes_at_once() {
    let mut it = Simulation::established(65001, &open(90, CAPABILITIES));
    let largest = Attributes {
        large_communities: (0..100).map(|n| [1, 2, n]).collect(),
        last_resort: true,
        ..Attributes::default()
    };
    it.routes = routes(10_000, largest);
    let all = it.read();
    let [v4, v6] = END_OF_RIB.map(|end| all.iter().position(|it| *it == hex(end)).unwrap());
    assert_eq!(v6, all.len() - 1);
    for (messages, start) in [(&all[..v4], hex("20 c612")), (&all[v4..], hex("80 2001"))] {
        let prefixes = messages
            .concat()
            .windows(3)
            .filter(|it| **it == start)
            .count();
        assert_eq!(prefixes, 10_000);
    }
    assert!(all.len() < 100, "{} messages", all.len());
}

#[test]
fn one_change_sends_one_update() {
    let mut it = Simulation::established(65001, &open(90, CAPABILITIES));
    it.routes = routes(1000, Attributes::default());
    let initial = it.read().len();
    let (prefix, attributes) = Arc::make_mut(&mut it.routes).pop_first().unwrap();
    assert_eq!(it.read(), [hex("02 0005 20c6120000 0000")]);
    Arc::make_mut(&mut it.routes).insert(prefix, attributes);
    let update = "02 0000 0014 40010100 40020602010000fde9 400304c0000201 20c6120000";
    assert_eq!(it.read(), [hex(update)]);
    it.routes = routes(1000, Attributes::default());
    assert!(it.read().is_empty());
    it.send(&framed("05 00010001")).unwrap();
    assert_eq!(
        it.read().len(),
        initial - END_OF_RIB.len(),
        "a route refresh"
    );
}

#[test]
fn a_peer_without_capabilities_gets_ipv4_and_an_as4_path() {
    let mut it = Simulation::established(4_200_000_000, &open(90, ""));
    let [update, end] = &it.read()[..] else {
        panic!("two messages")
    };
    assert!(has(update, "400204 02015ba0") && has(update, "110006 0201fa56ea00"));
    assert_eq!(*end, hex(END_OF_RIB[0]));
    assert!(!it.session.has_graceful_restart());
}

#[test]
fn timers_follow_the_lower_hold_time() {
    let mut it = Simulation::established(65001, &open(9, CAPABILITIES));
    it.read();
    for _ in 0..2 {
        assert_eq!(it.session.deadline(), Some(it.now + Duration::from_secs(3)));
        it.wait(3).unwrap();
        assert_eq!(it.read(), [[4]]);
    }
    assert_eq!(
        it.wait(3).unwrap_err().to_string(),
        "the peer sent nothing for 9 s"
    );
    assert_eq!(it.session.output(), framed("03 0400"));

    let mut it = Simulation::established(65001, &open(0, CAPABILITIES));
    it.read();
    assert_eq!((it.wait(100_000), it.session.deadline()), (Ok(()), None));
    assert!(Simulation::new(65001, true).wait(30).is_err(), "no OPEN");
}

#[test]
fn a_peer_that_never_reads_queues_nothing_and_is_dropped() {
    let mut it = Simulation::established(65001, &open(90, CAPABILITIES));
    it.wait(0).unwrap();
    let pending = it.session.output().len();
    for count in 1..480 {
        it.routes = routes(count % 7, Attributes::default());
        it.send(&framed("05 00010001")).unwrap();
        it.wait(1).unwrap();
        assert_eq!(it.session.output().len(), pending);
    }
    assert_eq!(
        it.wait(1).unwrap_err().to_string(),
        "the peer read nothing for 480 s"
    );
}

#[test]
fn bad_messages_get_their_notification() {
    let header = |rest| hex(&format!("{}{rest}", "ff".repeat(16)));
    for (message, notification) in [
        (vec![0; 19], "0101"),
        (header("0012 04"), "0102 0012"),
        (header("1001 02"), "0102 1001"),
        (framed("04 00"), "0102 0014"),
        (framed("09"), "0103 09"),
        (framed("01 04"), "0200"),
        (framed("01 03 fde8 005a c0000232 00"), "0201 0004"),
        (framed("01 04 fde7 005a c0000232 00"), "0202"),
        (framed("01 04 fde8 005a c0000201 00"), "0203"),
        (framed("01 04 fde8 005a 00000000 00"), "0203"),
        (framed("01 04 fde8 005a c0000232 02 0100"), "0204"),
        (framed("01 04 fde8 005a c0000232 ffff 0004 020000"), "0200"),
        (open(2, CAPABILITIES), "0206"),
        (open(90, "010400190046"), "0207"),
        (framed("02 0000 0001"), "0301"),
        (framed("04"), "0500"),
    ] {
        let mut it = Simulation::new(65000, true);
        it.read();
        it.send(&message).expect_err(notification);
        assert_eq!(it.read(), [hex(&format!("03 {notification}"))]);
    }
}

#[test]
fn unusual_opens_are_accepted() {
    let long = format!(
        "c0000232 ffff 0108 020105 c8ff{} 40020078",
        "00".repeat(255)
    );
    for rest in [
        &long,
        // An identifier in the multicast range.
        "e6010203 06 0204 40020078",
        // Graceful restart for an unassigned family.
        "c0000232 0a 0208 40060078 7777c880",
        // One parameter for each capability, of which the first is malformed.
        "c0000232 0b 0203 410100 0204 40020078",
    ] {
        let it = Simulation::established(65001, &framed(&format!("01 04 fde8 005a {rest}")));
        assert!(it.session.has_graceful_restart(), "{rest}");
    }
}

#[test]
fn a_cease_is_a_hard_reset_if_the_peer_has_the_notification_bit() {
    for (capability, cease) in [("40020078", "03 0603"), ("40024078", "03 0609 0603")] {
        let start = || Simulation::established(65001, &open(90, capability));
        let mut it = start();
        it.session.cease();
        assert_eq!(it.session.output(), framed(cease));
        let error = start().send(&framed(cease)).unwrap_err().to_string();
        assert!(error.ends_with("(NOTIFICATION 6/3)"), "{error}");
    }
}
