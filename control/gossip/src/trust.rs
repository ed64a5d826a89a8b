//! Binds node names to public keys: on first use, by configuration, or by a CA.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::certificate::PublicKey;
use crate::record::{NodeRecord, RecordContent};

/// The method by which a node name is bound to a public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustPolicy {
    /// Trust on first use: each node name is bound to the first signing key that is seen with that
    /// name.
    Tofu,
    /// The configuration lists the key of each node. Unlisted nodes are rejected.
    Configured(BTreeMap<String, PublicKey>),
    /// The first datagram-sized part of each node's record must contain a certificate from the CA
    /// with this public key.
    Ca(PublicKey),
    /// Like `Ca`, but every node has the CA key. A newer certificate therefore proves
    /// nothing, and a name stays bound to its key while that node is alive.
    SharedCa(PublicKey),
}

/// The addresses at which nodes may gossip, by node name. An unlisted node may use any address.
pub type GossipAddresses = BTreeMap<String, Vec<IpNet>>;

/// The reason why a record's signer is not trusted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum TrustError {
    /// The configuration does not list the node.
    #[error("its node is not listed in [[gossip.nodes]]")]
    UnknownNode,
    /// The configuration lists a different key for the node.
    #[error("[[gossip.nodes]] lists a different key for its node")]
    OtherKey,
    /// The record has no certificate that matches its node name and key.
    #[error("it has no certificate from the cluster's CA for its node and key")]
    NoCertificate,
    /// The certificate is not signed by the cluster's CA.
    #[error("its certificate is not signed by the cluster's CA")]
    BadCertificate,
    /// The certificate is older than one that the node has already presented.
    #[error("its certificate was replaced by a later one")]
    OldCertificate,
    /// The signing key differs from the first key that was seen for the node. The name stays bound
    /// to that first key until the node is removed by `forget`.
    #[error("it is not signed by the node's known key")]
    NotTheFirst,
    /// The node's Node object does not list the record's gossip address.
    #[error("its Node object does not list the address that it gossips from")]
    OtherAddress,
    /// The node had a certificate from the cluster's CA, and has lost or replaced it.
    #[error("its certificate is not signed by the cluster's CA, unlike its previous one")]
    ChangedCa,
}

impl TrustError {
    /// Returns the label under which this error is counted.
    pub const fn label(self) -> &'static str {
        match self {
            Self::UnknownNode => "unknown-node",
            Self::OtherKey => "other-key",
            Self::NoCertificate => "no-certificate",
            Self::BadCertificate => "bad-certificate",
            Self::OldCertificate => "old-certificate",
            Self::NotTheFirst => "key-changed",
            Self::OtherAddress => "other-address",
            Self::ChangedCa => "changed-ca",
        }
    }
}

impl TrustPolicy {
    /// Checks that `record`, which is signed with `key`, is allowed to replace the `stored` record
    /// of the same node. `record` and `stored` are both heads (first parts) of a record. If
    /// `record` is a tombstone created by the `forget` command, any trusted node is allowed to have
    /// signed it.
    ///
    /// # Errors
    /// Fails if `key` is not trusted for this record.
    pub(super) fn authorize(
        &self,
        record: &NodeRecord,
        key: &PublicKey,
        stored: Option<(&NodeRecord, &PublicKey)>,
        cluster: &str,
    ) -> Result<(), TrustError> {
        let forgotten = |record: &NodeRecord| record.content == RecordContent::Forgotten;
        let forgets = forgotten(record);
        match self {
            Self::Tofu => {
                let released = |stored: &NodeRecord| forgets || forgotten(stored);
                match stored {
                    Some((stored, first)) if first != key && !released(stored) => {
                        Err(TrustError::NotTheFirst)
                    }
                    _ => Ok(()),
                }
            }
            Self::Configured(keys) if forgets => {
                let known = keys.values().any(|known| known == key);
                known.then_some(()).ok_or(TrustError::OtherKey)
            }
            Self::Configured(keys) => match keys.get(&record.name) {
                None => Err(TrustError::UnknownNode),
                Some(known) if known == key => Ok(()),
                Some(_) => Err(TrustError::OtherKey),
            },
            Self::Ca(authority) | Self::SharedCa(authority) => {
                let is_known =
                    !forgets && stored.is_some_and(|(held, its)| its == key && !forgotten(held));
                let uncertified = |why| if is_known { TrustError::ChangedCa } else { why };
                let certificate = record.certificate.as_ref();
                let certificate = certificate.ok_or(uncertified(TrustError::NoCertificate))?;
                let claim = &certificate.claim;
                if claim.key != *key || (claim.name != record.name && !forgets) {
                    return Err(TrustError::NoCertificate);
                }
                let before = stored.and_then(|(held, _)| held.certificate.as_ref());
                let before = before.filter(|before| before.claim.name == claim.name);
                let before = before.filter(|_| matches!(self, Self::Ca(_)));
                if before.is_some_and(|before| before.claim.issued > claim.issued) {
                    return Err(TrustError::OldCertificate);
                }
                let signed = certificate.is_signed_by(authority, cluster);
                signed
                    .then_some(())
                    .ok_or(uncertified(TrustError::BadCertificate))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::tests::certificate;
    use crate::certificate::{Certificate, public_key};
    use crate::record::tests::{key, record};

    fn certified(name: &str, certificate: Certificate) -> NodeRecord {
        let mut record = record(name, 1, 1);
        record.certificate = Some(certificate);
        record
    }

    #[test]
    fn an_authority_binds_name_and_key() {
        let trust = TrustPolicy::Ca(public_key(&key(100)));
        let admits = |record: &NodeRecord, seed| {
            trust.authorize(record, &public_key(&key(seed)), None, "test")
        };
        let good = certified("a", certificate("a", 1, 5));
        assert_eq!(admits(&good, 1), Ok(()));
        assert_eq!(admits(&good, 2), Err(TrustError::NoCertificate));
        assert_eq!(
            admits(&record("a", 1, 1), 1),
            Err(TrustError::NoCertificate)
        );
        let other = certified("b", certificate("a", 1, 5));
        assert_eq!(admits(&other, 1), Err(TrustError::NoCertificate));
        let mut forged = certificate("a", 1, 5);
        forged.claim.prefixes = Some(Vec::new());
        assert_eq!(
            admits(&certified("a", forged), 1),
            Err(TrustError::BadCertificate)
        );
        let elsewhere = trust.authorize(&good, &public_key(&key(1)), None, "other");
        assert_eq!(elsewhere, Err(TrustError::BadCertificate));
        // A new key with a newer certificate replaces the old key, but not vice versa.
        let new = certified("a", certificate("a", 2, 6));
        let after = |stored: &NodeRecord, record: &NodeRecord, seed| {
            let stored = Some((stored, &good.certificate.as_ref().expect("one").claim.key));
            trust.authorize(record, &public_key(&key(seed)), stored, "test")
        };
        assert_eq!(after(&good, &new, 2), Ok(()));
        assert_eq!(after(&new, &good, 1), Err(TrustError::OldCertificate));
        // A trusted node may sign a `forget` for another node.
        let mut forgotten = certified("b", certificate("a", 1, 5));
        forgotten.content = RecordContent::Forgotten;
        assert_eq!(admits(&forgotten, 1), Ok(()));
        assert_eq!(admits(&forgotten, 3), Err(TrustError::NoCertificate));
    }

    #[test]
    fn a_configuration_binds_name_and_key() {
        let keys = [("a".to_owned(), public_key(&key(1)))];
        let trust = TrustPolicy::Configured(keys.into());
        let admits = |record: &NodeRecord, seed| {
            trust.authorize(record, &public_key(&key(seed)), None, "test")
        };
        assert_eq!(admits(&record("a", 1, 1), 1), Ok(()));
        assert_eq!(admits(&record("a", 1, 1), 2), Err(TrustError::OtherKey));
        assert_eq!(admits(&record("b", 1, 1), 1), Err(TrustError::UnknownNode));
        let mut forgotten = record("b", 1, 1);
        forgotten.content = RecordContent::Forgotten;
        assert_eq!(admits(&forgotten, 1), Ok(()));
        assert_eq!(admits(&forgotten, 2), Err(TrustError::OtherKey));
    }
}
