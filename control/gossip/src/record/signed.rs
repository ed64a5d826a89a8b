//! Encodes, signs and verifies a record. A record is a node's signed advertisement of its prefixes
//! or pods.

use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use super::{MAX_RECORD, NodeRecord, RecordError, RecordVersion};
use crate::certificate::PublicKey;

/// An encoded record with its signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRecord {
    /// The record in postcard's encoding.
    #[serde(with = "crate::bytes")]
    pub bytes: Vec<u8>,
    /// The signer's public key.
    pub key: PublicKey,
    /// The Ed25519 signature, 64 bytes.
    #[serde(with = "crate::bytes")]
    pub signature: Vec<u8>,
}

/// Returns the bytes that a record's signature covers. They include the cluster name, so the
/// signature is invalid in any other cluster.
fn signed_bytes(cluster: &str, bytes: &[u8]) -> Vec<u8> {
    [b"viaduct record\0", cluster.as_bytes(), b"\0", bytes].concat()
}

impl SignedRecord {
    /// Signs a record for a cluster.
    ///
    /// # Errors
    /// Fails if the record is invalid or exceeds [`MAX_RECORD`] bytes.
    pub fn new(
        record: &NodeRecord,
        cluster: &str,
        key: &Ed25519KeyPair,
    ) -> Result<Self, RecordError> {
        record.validate()?;
        let bytes = postcard::to_stdvec(record).map_err(|_| RecordError::Malformed)?;
        let signature = key.sign(&signed_bytes(cluster, &bytes));
        let public = key.public_key().as_ref();
        let signed = Self {
            bytes,
            key: public.try_into().map_err(|_| RecordError::BadSignature)?,
            signature: signature.as_ref().to_vec(),
        };
        if signed.len() > MAX_RECORD {
            return Err(RecordError::TooLong);
        }
        Ok(signed)
    }

    /// Returns the approximate number of bytes that the record takes up in a message. The estimate
    /// can be a few bytes too low.
    pub fn len(&self) -> usize {
        self.bytes.len() + self.key.len() + self.signature.len() + 4
    }

    /// Always returns `false`, because a signed record includes a key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Decodes and validates the record. Use [`verify`](Self::verify) to check the signature.
    ///
    /// # Errors
    /// Fails if the record is too large or malformed, or has an invalid field.
    pub fn decode(&self) -> Result<NodeRecord, RecordError> {
        if self.len() > MAX_RECORD {
            return Err(RecordError::TooLong);
        }
        let (record, rest): (NodeRecord, _) =
            postcard::take_from_bytes(&self.bytes).map_err(|_| RecordError::Malformed)?;
        if !rest.is_empty() {
            return Err(RecordError::Malformed);
        }
        record.validate()?;
        Ok(record)
    }

    /// Decodes only the leading fields, without validating them: the node name, the index of this
    /// datagram-sized part of the node's advertised state, and the part's version.
    pub(crate) fn peek(&self) -> Option<(&str, u16, RecordVersion)> {
        let peeked = postcard::take_from_bytes(&self.bytes);
        peeked.ok().map(|(peeked, _)| peeked)
    }

    /// Verifies the signature against the embedded key and the cluster name.
    ///
    /// # Errors
    /// Returns [`RecordError::BadSignature`] if verification fails.
    pub fn verify(&self, cluster: &str) -> Result<(), RecordError> {
        UnparsedPublicKey::new(&ED25519, &self.key)
            .verify(&signed_bytes(cluster, &self.bytes), &self.signature)
            .map_err(|_| RecordError::BadSignature)
    }
}
