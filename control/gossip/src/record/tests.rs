use super::*;
pub(crate) use crate::certificate::tests::key;

pub(crate) fn claim(prefix: &str, since: u64) -> PrefixClaim {
    let prefix = prefix.parse().expect("a prefix");
    PrefixClaim { prefix, since }
}

pub(crate) fn record(name: &str, incarnation: u64, change: u64) -> NodeRecord {
    NodeRecord {
        name: name.to_owned(),
        part: 0,
        version: RecordVersion {
            incarnation,
            change,
        },
        instance: 1,
        started: incarnation,
        certificate: None,
        content: RecordContent::Here {
            gossip: "192.0.2.1:7950".parse().expect("an address"),
            vteps: vec!["192.0.2.1".parse().expect("an address")],
            parts: 1,
            networks: vec![NetworkPart {
                vni: 1,
                port: 8472,
                mac: [2, 0, 0, 0, 1, 1],
                mac6: [2, 0, 0, 0, 1, 6],
                prefixes: vec![claim("10.244.1.0/24", 7)],
                moved: Vec::new(),
                delegated: Vec::new(),
            }],
        },
    }
}

#[test]
fn signature_verifies_only_for_the_unmodified_record() {
    let record = record("node-a", 3, 4);
    let signed = SignedRecord::new(&record, "test", &key(1)).expect("short");
    let version = record.version;
    assert_eq!(signed.decode(), Ok(record));
    assert_eq!(signed.peek(), Some(("node-a", 0, version)));
    assert_eq!(signed.verify("test"), Ok(()));
    assert_eq!(signed.verify("other"), Err(RecordError::BadSignature));
    for change in [
        |s: &mut SignedRecord| s.bytes[1] ^= 1,
        |s: &mut SignedRecord| s.signature[5] ^= 1,
        |s: &mut SignedRecord| s.key[5] ^= 1,
        |s: &mut SignedRecord| s.bytes.push(0),
        |s: &mut SignedRecord| s.signature.clear(),
    ] {
        let mut changed = signed.clone();
        change(&mut changed);
        assert!(changed.verify("test").is_err(), "{changed:?}");
    }
}

#[test]
fn an_extension_shares_its_network_with_the_number_of_pod_parts() {
    let mut head = record("node-a", 3, 4);
    assert_eq!(head.pod_parts(), None);
    if let RecordContent::Here { networks, .. } = &mut head.content {
        let entries = [("kind", "a-1".to_owned())];
        networks.extend(NetworkPart::from_extensions(entries.into_iter()));
    }
    head.declare_pod_parts(7);
    assert_eq!((head.pod_parts(), head.validate()), (Some(7), Ok(())));
    assert!(head.extensions("kind").eq(["a-1"]));
    assert_eq!(head.extensions("kin").count(), 0);
}

#[test]
fn invalid_records_are_rejected() {
    let with = |change: fn(&mut NodeRecord)| {
        let mut record = record("node-a", 1, 1);
        change(&mut record);
        SignedRecord::new(&record, "test", &key(1)).map(|_| ())
    };
    assert_eq!(with(|_| ()), Ok(()));
    for name in ["", "Node", "a/b", "n\u{f6}de", &"a".repeat(64)] {
        let mut record = record("x", 1, 1);
        record.name = name.to_owned();
        let signed = SignedRecord::new(&record, "test", &key(1));
        assert_eq!(signed, Err(RecordError::BadName), "{name}");
    }
    let part = |record: &mut NodeRecord, change: fn(&mut NetworkPart)| {
        if let RecordContent::Here { networks, .. } = &mut record.content {
            change(&mut networks[0]);
        }
    };
    let impossible = Err(RecordError::Impossible);
    let mut bad = record("x", 1, 1);
    part(&mut bad, |p| p.vni = 1 << 24);
    assert_eq!(
        SignedRecord::new(&bad, "test", &key(1)).map(|_| ()),
        impossible
    );
    let mut bad = record("x", 1, 1);
    part(&mut bad, |p| {
        p.prefixes = vec![claim("10.244.1.1/24", 1)];
    });
    assert_eq!(
        SignedRecord::new(&bad, "test", &key(1)).map(|_| ()),
        impossible
    );
    for family in [
        |p: &mut NetworkPart| p.mac = [1; 6],
        |p: &mut NetworkPart| p.mac6 = [1; 6],
    ] {
        let mut bad = record("x", 1, 1);
        part(&mut bad, family);
        assert_eq!(
            SignedRecord::new(&bad, "test", &key(1)).map(|_| ()),
            impossible
        );
    }
    for (part, parts) in [(1, 1), (0, 0), (0, 257)] {
        let mut bad = record("x", 1, 1);
        bad.part = part;
        if let RecordContent::Here {
            parts: declared, ..
        } = &mut bad.content
        {
            *declared = parts;
        }
        assert_eq!(
            SignedRecord::new(&bad, "test", &key(1)).map(|_| ()),
            impossible
        );
    }
    let mut long = record("x", 1, 1);
    part(&mut long, |p| {
        p.prefixes = vec![claim("fd00::/64", 1); 70];
    });
    assert_eq!(
        SignedRecord::new(&long, "test", &key(1)).map(|_| ()),
        Err(RecordError::TooLong)
    );
}
