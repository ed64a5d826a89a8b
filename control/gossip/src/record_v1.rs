//! Decodes the records of protocol version 1 (release a9f2b56), which can still occur in the cache
//! file `NODE.records`. A record is a node's signed advertisement of its prefixes or pods.
//!
//! Version 1 has one VTEP MAC for both families, and certificates without addresses. A signature
//! covers the encoding, so such a record cannot be converted. It is used locally and never sent.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::Deserialize;

use crate::certificate::LegacyCertificate;
use crate::record::{
    Delegation, NetworkPart, NodeRecord, PrefixClaim, RecordContent, RecordVersion, SignedRecord,
};

#[derive(Deserialize)]
struct RecordV1 {
    name: String,
    part: u16,
    version: RecordVersion,
    instance: u64,
    started: u64,
    certificate: Option<LegacyCertificate>,
    content: ContentV1,
}

/// The content of a record in the obsolete version 1 of the gossip protocol. Its variants
/// correspond to the first variants of [`RecordContent`], in the same order.
#[derive(Deserialize)]
enum ContentV1 {
    Here {
        gossip: SocketAddr,
        vteps: Vec<IpAddr>,
        parts: u16,
        networks: Vec<NetworkV1>,
    },
    More {
        networks: Vec<NetworkV1>,
    },
    Gone,
    Forgotten,
}

#[derive(Deserialize)]
struct NetworkV1 {
    vni: u32,
    port: u16,
    mac: [u8; 6],
    prefixes: Vec<PrefixClaim>,
    moved: Vec<IpNet>,
    delegated: Vec<Delegation>,
}

fn convert(networks: Vec<NetworkV1>) -> Vec<NetworkPart> {
    let convert = |old: NetworkV1| NetworkPart {
        vni: old.vni,
        port: old.port,
        mac: old.mac,
        mac6: old.mac,
        prefixes: old.prefixes,
        moved: old.moved,
        delegated: old.delegated,
    };
    networks.into_iter().map(convert).collect()
}

/// Decodes a record in the format of the obsolete version 1 of the gossip protocol, or returns
/// `None` if the record is invalid. The signature is not verified.
pub(super) fn decode(signed: &SignedRecord) -> Option<NodeRecord> {
    let Ok((old, [])) = postcard::take_from_bytes::<RecordV1>(&signed.bytes) else {
        return None;
    };
    let content = match old.content {
        ContentV1::Here {
            gossip,
            vteps,
            parts,
            networks,
        } => RecordContent::Here {
            gossip,
            vteps,
            parts,
            networks: convert(networks),
        },
        ContentV1::More { networks } => RecordContent::More {
            networks: convert(networks),
        },
        ContentV1::Gone => RecordContent::Gone,
        ContentV1::Forgotten => RecordContent::Forgotten,
    };
    let record = NodeRecord {
        name: old.name,
        part: old.part,
        version: old.version,
        instance: old.instance,
        started: old.started,
        certificate: old.certificate.map(Into::into),
        content,
    };
    record.validate().is_ok().then_some(record)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::certificate::public_key;
    use crate::record::tests::{key, record};

    /// Returns the test record `record(name, 1, 1)`, encoded in the obsolete version 1 of the
    /// gossip protocol and signed with `key(1)`.
    pub(crate) fn signed_v1(name: &str) -> SignedRecord {
        let mut bytes = postcard::to_stdvec(&record(name, 1, 1)).expect("encoded");
        let mac6 = bytes.windows(6).position(|it| it == [2, 0, 0, 0, 1, 6]);
        let mac6 = mac6.expect("the IPv6 VTEP MAC");
        bytes.drain(mac6..mac6 + 6);
        let signature = key(1).sign(&[&b"viaduct record\0test\0"[..], &bytes[..]].concat());
        SignedRecord {
            bytes,
            key: public_key(&key(1)),
            signature: signature.as_ref().to_vec(),
        }
    }

    #[test]
    fn one_mac_serves_both_families() {
        let mut signed = signed_v1("b");
        let decoded = decode(&signed).expect("a record");
        let mut expected = record("b", 1, 1).networks()[0].clone();
        expected.mac6 = expected.mac;
        assert_eq!(decoded.networks(), [expected]);
        signed.bytes.push(0);
        assert_eq!(decode(&signed), None);
    }
}
