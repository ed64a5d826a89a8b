//! Curve25519 keys, in the Base64 form of `wg(8)`.

use std::fmt;
use std::str::FromStr;

use boringtun::x25519;
use data_encoding::BASE64;

/// The error for text that is not a key. It omits the text, which may be secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is not 32 bytes in Base64")]
pub struct InvalidKey;

fn decode(text: &str) -> Result<[u8; 32], InvalidKey> {
    let bytes = BASE64.decode(text.as_bytes()).map_err(|_| InvalidKey)?;
    bytes.try_into().map_err(|_| InvalidKey)
}

/// A node's public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Returns the worker, out of `workers`, that encrypts for the peer with this key.
    pub fn worker(&self, workers: usize) -> usize {
        usize::from(u16::from_le_bytes([self.0[0], self.0[1]])) % workers
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        BASE64.encode_display(&self.0).fmt(f)
    }
}

impl FromStr for PublicKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        decode(text).map(Self)
    }
}

/// This node's private key. It has no `Display`, and its `Debug` shows only the public key.
#[derive(Clone)]
pub struct PrivateKey(pub(crate) x25519::StaticSecret);

impl PrivateKey {
    /// Makes a key from 32 bytes, which must come from a secure random number generator.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes.into())
    }

    /// Returns the secret bytes.
    pub fn expose(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Computes the public key.
    pub fn public_key(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&self.0).to_bytes())
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the private key of {}", self.public_key())
    }
}

impl FromStr for PrivateKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        decode(text).map(Self::from_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Alice's key pair of RFC 7748, section 6.1.
    const PRIVATE: &str = "dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo=";
    const PUBLIC: &str = "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo=";

    #[test]
    fn debug_output_shows_only_the_public_key() {
        let key: PrivateKey = PRIVATE.parse().expect("a key");
        assert_eq!(PUBLIC.parse(), Ok(key.public_key()));
        assert_eq!(format!("{key:?}"), format!("the private key of {PUBLIC}"));
    }

    #[test]
    fn other_text_is_not_a_key() {
        for text in ["", "AAAA", &PUBLIC[1..], &format!("{PUBLIC}AAAA")] {
            assert_eq!(text.parse::<PublicKey>(), Err(InvalidKey), "{text}");
        }
    }
}
