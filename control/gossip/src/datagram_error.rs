//! The reasons for dropping a gossip datagram.

/// The reason why a gossip datagram was dropped. Each reason has its own counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, thiserror::Error)]
pub enum DatagramError {
    /// The datagram is larger than any that this release sends.
    #[error("it is larger than 1,200 bytes")]
    TooLong,
    /// The datagram is shorter than its header.
    #[error("it is truncated")]
    TooShort,
    /// The first byte indicates another protocol version.
    #[error("it uses another protocol version")]
    OtherVersion,
    /// The datagram's key ID is unknown, because the sender uses a different cluster key or a
    /// different cluster name.
    #[error("it is encrypted with an unknown key, or for another cluster")]
    UnknownKey,
    /// The authentication tag is invalid.
    #[error("it was modified in transit, or spoofed without the key")]
    Forged,
    /// The counter is a duplicate, or is older than the replay window.
    #[error("it is a duplicate or a replay")]
    Replayed,
    /// The datagram has this node's own session ID.
    #[error("it was sent by this node")]
    OwnSession,
    /// The decrypted datagram is not a valid message, or the datagram's counter is out of range.
    #[error("it is authentic, but this release cannot parse it")]
    Malformed,
}

impl DatagramError {
    /// Returns the label under which this error is counted.
    pub const fn label(self) -> &'static str {
        match self {
            Self::TooLong => "too-long",
            Self::TooShort => "too-short",
            Self::OtherVersion => "other-version",
            Self::UnknownKey => "unknown-key",
            Self::Forged => "forged",
            Self::Replayed => "replayed",
            Self::OwnSession => "own-session",
            Self::Malformed => "malformed",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{RecordError, StoreError, TrustError};

    #[test]
    fn error_labels_are_unique() {
        let datagrams = [
            DatagramError::TooLong,
            DatagramError::TooShort,
            DatagramError::OtherVersion,
            DatagramError::UnknownKey,
            DatagramError::Forged,
            DatagramError::Replayed,
            DatagramError::OwnSession,
            DatagramError::Malformed,
        ];
        let records: [StoreError; 15] = [
            RecordError::TooLong.into(),
            RecordError::Malformed.into(),
            RecordError::BadName.into(),
            RecordError::Impossible.into(),
            RecordError::BadSignature.into(),
            TrustError::UnknownNode.into(),
            TrustError::OtherKey.into(),
            TrustError::NoCertificate.into(),
            TrustError::BadCertificate.into(),
            TrustError::OldCertificate.into(),
            TrustError::ChangedCa.into(),
            TrustError::NotTheFirst.into(),
            TrustError::OtherAddress.into(),
            StoreError::Lives,
            StoreError::Implausible,
        ];
        let labels = datagrams.map(DatagramError::label).into_iter();
        let labels = labels.chain(records.map(StoreError::label));
        let kebab = |label: &str| label.chars().all(|c| c.is_ascii_lowercase() || c == '-');
        let unique: BTreeSet<_> = labels.filter(|label| kebab(label)).collect();
        assert_eq!(unique.len(), datagrams.len() + records.len());
    }
}
