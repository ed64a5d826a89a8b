//! The files in the gossip state directory.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use ipnet::IpNet;
use ring::digest::{SHA256, digest};
use viaduct_gossip::{
    Announcement, Certificate, Ed25519KeyPair, Engine, EngineOptions, KeyFile, KeyRing,
    MAX_DATAGRAM, MAX_JUMP, MAX_KEYS, MAX_SECONDS, Member, NodeIdentity, SwimTimings, TrustPolicy,
    decode_record_cache, encode_record_cache, unix_seconds, update_claim_timestamps,
};

use crate::{NODE, Scratch};

/// A Unix time shortly after the corpus of records was written.
const CLOCK: u64 = 1_798_260_600;

fn engine(cluster: &str, address: SocketAddr) -> Engine {
    let options = EngineOptions {
        cluster: cluster.to_owned(),
        member: Member {
            name: NODE.to_owned(),
            address,
            incarnation: CLOCK,
            instance: 1,
            renewal: 0,
        },
        detection: SwimTimings::default(),
        trust: TrustPolicy::Tofu,
        certificate: None,
        verified: None,
        keys: KeyRing::new(cluster, &[[1; 32]]),
        seed: [2; 32],
    };
    let key = Ed25519KeyPair::from_seed_unchecked(&[3; 32]).expect("32 bytes");
    let mut engine = Engine::new(options, key, Duration::ZERO);
    engine.set_clock(CLOCK);
    engine
}

/// Restores a gossip engine from `NODE.records`. The input is the last byte of the magic number,
/// then the data after the checksum. Asserts that the engine sends no oversized datagram, and that
/// its own cache survives encoding.
pub(crate) fn check_records(data: &[u8]) -> bool {
    // The input is also tried as a whole file, for the checks of the header.
    let _ = decode_record_cache(data, 0);
    let Some((version, body)) = data.split_at_checked(1) else {
        return false;
    };
    let checksum = digest(&SHA256, body);
    let file = [&b"viaduct records"[..], version, checksum.as_ref(), body].concat();
    let Ok(cache) = decode_record_cache(&file, 0) else {
        return false;
    };
    // The signatures in the corpus cover the names of the clusters in tests/compat.
    let cluster = if version == b"1" { "demo" } else { "compat" };
    let address = SocketAddr::from(([192, 0, 2, 1], 7950));
    let mut engine = engine(cluster, address);
    let accepted = engine.restore(cache, Duration::ZERO);
    let announcement = Announcement {
        gossip: address,
        vteps: vec![address.ip()],
        networks: Vec::new(),
    };
    let announced = engine.announce(announcement, Duration::ZERO);
    announced.expect("short");
    for now in [0, 1, 60].map(Duration::from_secs) {
        engine.handle_timers(now);
        for name in engine.take_changed(now) {
            let _ = (engine.node(&name, now), engine.store().pods(&name));
        }
        for (_, datagram) in engine.take_datagrams() {
            assert!(datagram.len() <= MAX_DATAGRAM, "{} bytes", datagram.len());
        }
    }
    let cache = engine.to_cache();
    let file = encode_record_cache(&cache, CLOCK).expect("short");
    assert_eq!(decode_record_cache(&file, CLOCK).expect("valid"), cache);
    accepted > 0
}

/// Reads the input as each of `NODE.incarnation`, `NODE.claims`, a certificate and a cluster key
/// file. Returns whether it is a valid certificate or key file; the other two are never rejected.
pub(crate) fn check_identity(data: &[u8]) -> bool {
    let scratch = Scratch::new();
    check_incarnation(&scratch, data);
    check_claims(&scratch, data);
    let certificate = Certificate::from_text(&String::from_utf8_lossy(data)).ok();
    if let Some(certificate) = &certificate {
        let decoded = Certificate::from_text(&certificate.to_text());
        assert_eq!(decoded.expect("valid"), *certificate);
    }
    let file = scratch.write("cluster.key", data);
    fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("our file");
    let keys = KeyFile::read(&file).ok();
    if let Some(keys) = &keys {
        assert!((1..=MAX_KEYS).contains(&keys.ring("fuzz").ids().count()));
    }
    certificate.is_some() || keys.is_some()
}

/// Asserts that the next incarnation is in the range that peers accept.
fn check_incarnation(scratch: &Scratch, data: &[u8]) {
    scratch.write(&format!("{NODE}.incarnation"), data);
    let started = unix_seconds();
    let identity = NodeIdentity::load_and_advance(&scratch.path(""), NODE).expect("a key");
    assert!((started..=unix_seconds() + MAX_JUMP).contains(&identity.incarnation));
}

/// Asserts that each of the node's prefixes gets a valid timestamp, which the next start keeps.
fn check_claims(scratch: &Scratch, data: &[u8]) {
    scratch.write(&format!("{NODE}.claims"), data);
    let wanted: [(u32, IpNet); 2] =
        ["10.244.1.0/24", "fd00:10:244:1::/64"].map(|it| (1, it.parse().expect("a prefix")));
    let update = || update_claim_timestamps(&scratch.path(""), NODE, &wanted).expect("written");
    let claims = update();
    assert!(wanted.iter().all(|it| claims.contains_key(it)));
    assert!(claims.values().all(|since| *since <= MAX_SECONDS));
    assert_eq!(update(), claims);
}
