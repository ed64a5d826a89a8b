//! A decoded reply that keeps its original JSON.

use std::ops::Deref;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// A node's JSON reply, or a part of one, stored both as the decoded value `T` and in its original
/// form. It serializes exactly as it was received, so `-o json` also shows fields and values from a
/// newer agent that `T` does not know.
#[derive(Clone, Debug)]
pub(crate) struct Verbatim<T> {
    json: Value,
    decoded: T,
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.decoded
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Serde also decodes a struct from an array, which could not be flattened into a row.
        let json = Value::Object(Deserialize::deserialize(deserializer)?);
        let decoded = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Self { json, decoded })
    }
}
