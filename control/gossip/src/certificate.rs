//! Node certificates, by which the cluster's CA binds a node's name to its public key.

use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use ipnet::IpNet;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

/// The maximum length of a node name in bytes, which equals the maximum length of a DNS label (RFC
/// 1035, section 2.3.4).
pub const MAX_NAME: usize = 63;

/// An Ed25519 public key (RFC 8032).
pub type PublicKey = [u8; 32];

/// Returns whether `name` is a valid node name: 1 to 63 lowercase letters, digits, `.`, `_` or `-`.
/// These restrictions exist because node names also serve as file names and hostnames.
pub fn is_valid_node_name(name: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b);
    (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// A node certificate, signed by the cluster's CA. It holds the node's name and public key, and the
/// lists of prefixes and VTEP addresses that the node is allowed to use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The signed fields.
    pub claim: CertificateBody,
    /// The CA's Ed25519 signature, 64 bytes.
    pub signature: Vec<u8>,
}

/// The signed fields of a [`Certificate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateBody {
    /// The node's name.
    pub name: String,
    /// The node's public key.
    pub key: PublicKey,
    /// The issue time in Unix seconds. A node's newer certificate replaces its older one.
    pub issued: u64,
    /// The prefixes reserved for this node. If `None`, the node may advertise unreserved prefixes
    /// as its own.
    pub prefixes: Option<Vec<IpNet>>,
    /// The VTEP addresses reserved for this node. If `None`, the node is allowed to use its gossip
    /// address as its VTEP.
    pub addresses: Option<Vec<IpNet>>,
}

/// A certificate in the legacy encoding, which has no `addresses` field.
#[derive(Deserialize)]
pub(super) struct LegacyCertificate {
    claim: (String, PublicKey, u64, Option<Vec<IpNet>>),
    signature: Vec<u8>,
}

impl From<LegacyCertificate> for Certificate {
    fn from(LegacyCertificate { claim, signature }: LegacyCertificate) -> Self {
        let (name, key, issued, prefixes) = claim;
        let claim = CertificateBody {
            name,
            key,
            issued,
            prefixes,
            addresses: None,
        };
        Self { claim, signature }
    }
}

/// An error from issuing or parsing a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The node name is invalid.
    #[error("the node name is invalid")]
    BadName,
    /// The certificate lists too many prefixes and addresses to fit in a gossip record.
    #[error("a certificate holds at most 16 prefixes and addresses")]
    TooLong,
    /// The text is not a certificate as printed by `viaduct ca sign`.
    #[error("it is not a valid certificate")]
    Malformed,
}

/// The maximum number of prefixes and addresses in a certificate. The limit ensures that the
/// certificate fits in a gossip record.
const MAX_PREFIXES: usize = 16;

fn signed_bytes(cluster: &str, claim: &CertificateBody) -> Vec<u8> {
    // postcard fails only on sequences of unknown length, and this type has none.
    if claim.addresses.is_some() {
        let claim = postcard::to_stdvec(claim).unwrap_or_default();
        return [
            b"viaduct certificate 2\0",
            cluster.as_bytes(),
            b"\0",
            &claim,
        ]
        .concat();
    }
    // Use the legacy encoding, so that certificates without addresses stay valid.
    let claim = (&claim.name, &claim.key, claim.issued, &claim.prefixes);
    let claim = postcard::to_stdvec(&claim).unwrap_or_default();
    [b"viaduct certificate\0", cluster.as_bytes(), b"\0", &claim].concat()
}

impl Certificate {
    /// Issues a certificate for `cluster`, signed with the CA's key.
    ///
    /// # Errors
    /// Fails if the node name is invalid, or if there are too many prefixes and addresses.
    pub fn new(
        claim: CertificateBody,
        cluster: &str,
        authority: &Ed25519KeyPair,
    ) -> Result<Self, CertificateError> {
        if !is_valid_node_name(&claim.name) {
            return Err(CertificateError::BadName);
        }
        let lists = [&claim.prefixes, &claim.addresses];
        if lists.into_iter().flatten().map(Vec::len).sum::<usize>() > MAX_PREFIXES {
            return Err(CertificateError::TooLong);
        }
        let signature = authority.sign(&signed_bytes(cluster, &claim));
        let signature = signature.as_ref().to_vec();
        Ok(Self { claim, signature })
    }

    /// Returns whether the CA with the key `authority` signed this certificate for `cluster`.
    pub fn is_signed_by(&self, authority: &PublicKey, cluster: &str) -> bool {
        UnparsedPublicKey::new(&ED25519, authority)
            .verify(&signed_bytes(cluster, &self.claim), &self.signature)
            .is_ok()
    }

    /// Encodes the certificate in hexadecimal, as in a certificate file.
    pub fn to_text(&self) -> String {
        HEX.encode(&postcard::to_stdvec(self).unwrap_or_default())
    }

    /// Parses a hexadecimal certificate in the current or the legacy encoding.
    ///
    /// # Errors
    /// Returns [`CertificateError::Malformed`] if `text` is in neither encoding.
    pub fn from_text(text: &str) -> Result<Self, CertificateError> {
        let bytes = HEX.decode(text.trim().as_bytes());
        let bytes = bytes.map_err(|_| CertificateError::Malformed)?;
        if let Ok((certificate, [])) = postcard::take_from_bytes(&bytes) {
            return Ok(certificate);
        }
        match postcard::take_from_bytes::<LegacyCertificate>(&bytes) {
            Ok((certificate, [])) => Ok(certificate.into()),
            _ => Err(CertificateError::Malformed),
        }
    }
}

/// Returns the public key of a key pair.
pub fn public_key(key: &Ed25519KeyPair) -> PublicKey {
    let mut bytes = PublicKey::default();
    bytes.copy_from_slice(key.public_key().as_ref());
    bytes
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn key(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("32 bytes")
    }

    pub(crate) fn certificate(name: &str, seed: u8, issued: u64) -> Certificate {
        let claim = CertificateBody {
            name: name.to_owned(),
            key: public_key(&key(seed)),
            issued,
            prefixes: None,
            addresses: None,
        };
        Certificate::new(claim, "test", &key(100)).expect("short")
    }

    #[test]
    fn certificates_round_trip_and_enforce_limits() {
        let made = certificate("a", 1, 5);
        assert_eq!(
            Certificate::from_text(&format!(" {}\n", made.to_text())),
            Ok(made)
        );
        let mut claim = certificate("a", 1, 5).claim;
        claim.addresses = Some(vec!["192.0.2.1/32".parse().expect("one")]);
        let made = Certificate::new(claim, "test", &key(100)).expect("short");
        assert!(made.is_signed_by(&public_key(&key(100)), "test"));
        assert_eq!(Certificate::from_text(&made.to_text()), Ok(made.clone()));
        let mut other = made;
        other.claim.addresses = None;
        assert!(!other.is_signed_by(&public_key(&key(100)), "test"));
        for bad in ["", "00", "x"] {
            assert_eq!(
                Certificate::from_text(bad),
                Err(CertificateError::Malformed)
            );
        }
        let claim = |name: &str, prefixes| CertificateBody {
            name: name.to_owned(),
            key: public_key(&key(1)),
            issued: 1,
            prefixes: Some(vec!["fd00::/64".parse().expect("one"); prefixes]),
            addresses: None,
        };
        let new = |claim| Certificate::new(claim, "test", &key(100)).map(|_| ());
        assert_eq!(new(claim("a", 16)), Ok(()));
        assert_eq!(new(claim("a", 17)), Err(CertificateError::TooLong));
        assert_eq!(new(claim("A", 1)), Err(CertificateError::BadName));
    }
}
