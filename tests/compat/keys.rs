//! Node keys, the CA key and certificates.

use std::fs;

use ipnet::IpNet;
use viaduct_gossip::{Certificate, load_key, public_key};

use super::fixtures::{CLUSTER, Release, unhex};
use super::json::string;

pub(super) fn identities(release: &Release) {
    let recorded = release.json("identities.json");
    let directory = tempfile::tempdir().expect("a directory");
    let public_key = |fixture: &str| {
        let file = directory.path().join("key");
        fs::write(&file, release.binary(fixture)).expect("a file");
        public_key(&load_key(&file, false).expect("a key"))
    };
    let authority = public_key("node-b/authority.key");
    assert_eq!(authority[..], unhex(string(&recorded["authority"])));

    let prefixes = |all: &[&str]| -> Option<Vec<IpNet>> {
        Some(all.iter().map(|it| it.parse().expect("a prefix")).collect())
    };
    // The arguments of `viaduct ca sign` in record.py. node-b signed for itself.
    let limits = (
        prefixes(&["10.244.1.0/24", "fd00:10:244:1::/64", "10.245.1.0/24"]),
        prefixes(&["192.0.2.1/32", "fd00:99::1/128"]),
    );
    for (node, limits) in [("node-a", limits), ("node-b", (None, None))] {
        let key = public_key(&format!("{node}/{node}.key"));
        assert_eq!(key[..], unhex(string(&recorded["nodes"][node])));
        let certificate = Certificate::from_text(&release.text(&format!("{node}/{node}.cert")));
        let certificate = certificate.expect("a certificate");
        assert!(certificate.is_signed_by(&authority, CLUSTER), "{node}");
        let claim = certificate.claim;
        assert_eq!((claim.name.as_str(), claim.key), (node, key));
        assert_eq!((claim.prefixes, claim.addresses), limits);
    }
}
