//! Deserializes a parsed YAML or JSON tree into the Kubernetes API types. Errors name the field and
//! its line.

use std::cell::RefCell;
use std::fmt::Display;
use std::vec;

use serde::de::value::{MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

use super::tree::{Findings, Node, Scalar, Value};

/// Deserializes an object.
///
/// A scalar of the wrong type is converted where its meaning is clear, such as `version: 1` in
/// labels, and is reported in `warnings`.
pub(super) fn decode<T: DeserializeOwned>(
    node: &Node<'_>,
    warnings: &mut Findings<'_>,
) -> Result<T, Error> {
    let converted = RefCell::new(Vec::new());
    let result = T::deserialize(Decoder {
        node,
        converted: &converted,
    });
    for (node, expected) in converted.into_inner() {
        warnings.wrong_type(node, expected);
    }
    result
}

/// An error for a value in a manifest that cannot be deserialized.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(super) struct Error {
    /// The [`Node::id`] of the manifest value that could not be deserialized.
    pub(super) node: Option<usize>,
    pub(super) cause: String,
}

impl de::Error for Error {
    fn custom<T: Display>(cause: T) -> Self {
        Self {
            node: None,
            cause: cause.to_string().replace('\n', " "),
        }
    }
}

#[derive(Clone, Copy)]
struct Decoder<'a, 'b> {
    node: &'a Node<'a>,
    converted: &'b RefCell<Vec<(&'a Node<'a>, &'static str)>>,
}

impl<'a> Decoder<'a, '_> {
    fn child(self, node: &'a Node<'a>) -> Self {
        Self { node, ..self }
    }

    /// Returns the fields in `names` that have a value.
    fn fields(self, names: &[&'static str]) -> vec::IntoIter<(&'static str, Self)> {
        let names = names.iter();
        let present = names.filter_map(|name| Some((*name, self.child(self.node.get(name)?))));
        present.collect::<Vec<_>>().into_iter()
    }

    fn expected(self, expected: &str) -> Error {
        Error {
            node: Some(self.node.id()),
            cause: self.node.type_mismatch(expected),
        }
    }

    /// Sets this node of the parsed document tree as the location of `error`, unless the error
    /// already has a location in one of the node's descendants.
    fn locate(self, error: Error) -> Error {
        let node = error.node.or(Some(self.node.id()));
        Error { node, ..error }
    }

    fn warn(self, expected: &'static str) {
        self.converted.borrow_mut().push((self.node, expected));
    }

    fn integer(self, min: i64, max: i64) -> Result<i64, Error> {
        let quoted = self.node.string().and_then(|it| it.parse::<i64>().ok());
        if quoted.is_some() {
            self.warn("a number without quotes");
        }
        match self.node.int().or(quoted) {
            Some(number) if (min..=max).contains(&number) => Ok(number),
            Some(_) => Err(self.expected(&format!("a number from {min} to {max}"))),
            None => Err(self.expected("a whole number")),
        }
    }
}

impl IntoDeserializer<'_, Error> for Decoder<'_, '_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! integers {
    ($($method:ident $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.visit_i64(self.integer(<$type>::MIN.into(), <$type>::MAX.into())?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Decoder<'_, '_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let result: Result<V::Value, Error> = match &self.node.value {
            Value::Null => visitor.visit_unit(),
            Value::Scalar(text, Scalar::String) => visitor.visit_str(text),
            Value::Scalar(_, Scalar::Bool(it)) => visitor.visit_bool(*it),
            Value::Scalar(_, Scalar::Int(it)) => visitor.visit_i64(*it),
            Value::Scalar(_, Scalar::Float(it)) => visitor.visit_f64(*it),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Map(_) => self.deserialize_map(visitor),
        };
        // The types that are not `Value` and get here are ports: a number or a name.
        result.map_err(|error| match error.node {
            Some(_) => error,
            None => self.expected("a number or a name"),
        })
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (&self.node.value, self.node.string()) {
            (Value::Scalar(_, Scalar::Bool(it)), _) => visitor.visit_bool(*it),
            (_, Some(text @ ("true" | "false"))) => {
                self.warn("true or false without quotes");
                visitor.visit_bool(text == "true")
            }
            _ => Err(self.expected("true or false")),
        }
    }

    integers!(deserialize_u8 u8, deserialize_u16 u16, deserialize_u32 u32);
    integers!(deserialize_i32 i32, deserialize_i64 i64);

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let text: &str = match &self.node.value {
            Value::Null => "",
            Value::Scalar(text, Scalar::String) => text,
            Value::Scalar(text, _) => {
                self.warn("a string");
                text
            }
            _ => return Err(self.expected("a string")),
        };
        // The message leaves the value out, because it may be a Secret's.
        visitor.visit_str::<Error>(text).map_err(|_| Error {
            node: Some(self.node.id()),
            cause: "wrong format: a Secret's data needs base64, and a time RFC 3339".to_owned(),
        })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.node.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let result = visitor.visit_newtype_struct(self);
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !self.node.is_list() {
            return Err(self.expected("a list"));
        }
        let items = self.node.items().iter().map(|it| self.child(it));
        let result = visitor.visit_seq(SeqDeserializer::<_, Error>::new(items));
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !self.node.is_map() {
            return Err(self.expected("an object"));
        }
        let entries = self.node.entries().iter();
        let entries = entries.map(|(key, it)| (&key[..], self.child(it)));
        let result = visitor.visit_map(MapDeserializer::<_, Error>::new(entries));
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if !self.node.is_map() {
            return Err(self.expected("an object"));
        }
        let result = visitor.visit_map(MapDeserializer::<_, Error>::new(self.fields(fields)));
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let text = StrDeserializer::<Error>::new(self.node.text().unwrap_or_default());
        let result = visitor.visit_enum(text);
        result.map_err(|_| self.expected(&format!("one of {}", variants.join(", "))))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        i8 i16 u64 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier
    }
}
