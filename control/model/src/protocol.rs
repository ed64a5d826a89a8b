//! Parses transport protocols by their API names, and serializes them as IP protocol numbers.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serializer};
use viaduct_ir::Protocol;

/// Parses a protocol name from the API. A missing or empty name means TCP. Returns `None` for an
/// unknown name.
pub fn from_name(name: Option<&str>) -> Option<Protocol> {
    match name {
        None | Some("" | "TCP") => Some(Protocol::Tcp),
        Some("UDP") => Some(Protocol::Udp),
        Some("SCTP") => Some(Protocol::Sctp),
        Some(_) => None,
    }
}

/// Serializes a protocol as its IP protocol number.
///
/// # Errors
/// Returns the error of the serializer.
pub fn serialize<S: Serializer>(it: &Protocol, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u8(it.number())
}

/// Deserializes an IP protocol number.
///
/// # Errors
/// Fails unless the number is that of TCP, UDP or SCTP.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Protocol, D::Error> {
    let number = u8::deserialize(from)?;
    [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|it| it.number() == number)
        .ok_or_else(|| D::Error::custom(format!("no protocol with ports has number {number}")))
}
