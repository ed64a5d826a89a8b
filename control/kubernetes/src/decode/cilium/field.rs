//! A JSON value with its path, for errors that name the field.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;
use viaduct_model::cilium::Mistake;

use crate::decode::network_policy::parse_cidr;

/// The longest part of a key that a path shows.
const MAX_KEY_CHARS: usize = 100;

/// The result of reading a field. The caller fills in the mistake's effect.
pub(super) type Parsed<T> = Result<T, Mistake>;

/// A value in a policy. As in the API server, `null` counts as absent.
pub(super) struct Field<'a> {
    path: String,
    pub(super) value: &'a Value,
}

impl<'a> Field<'a> {
    pub(super) fn root(name: &str, value: &'a Value) -> Self {
        let path = name.to_owned();
        Self { path, value }
    }

    pub(super) fn get(&self, key: &str) -> Self {
        Self {
            path: format!("{}.{key:.MAX_KEY_CHARS$}", self.path),
            value: &self.value[key],
        }
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns whether the field is set, and is not an empty list or string.
    pub(super) fn has_content(&self) -> bool {
        self.is_set() && self.value != "" && self.value.as_array().is_none_or(|it| !it.is_empty())
    }

    pub(super) fn unsupported(&self, cause: &str) -> Mistake {
        Mistake {
            field: self.path.clone(),
            cause: cause.to_owned(),
            effect: String::new(),
            is_malformed: false,
        }
    }

    pub(super) fn malformed(&self, cause: &str) -> Mistake {
        Mistake {
            is_malformed: true,
            ..self.unsupported(cause)
        }
    }

    pub(super) fn expected(&self, what: &str) -> Mistake {
        self.malformed(&format!("expected {what}"))
    }

    pub(super) fn keys(&self) -> Parsed<impl Iterator<Item = &'a str> + use<'a>> {
        let object = self
            .value
            .as_object()
            .ok_or_else(|| self.expected("an object"))?;
        Ok(object.keys().map(String::as_str))
    }

    /// Returns the fields `names` of an object that has no others.
    pub(super) fn fields<const N: usize>(&self, names: [&str; N]) -> Parsed<[Self; N]> {
        match self.keys()?.find(|it| !names.contains(it)) {
            Some(key) => Err(self.get(key).malformed("unknown field")),
            None => Ok(names.map(|it| self.get(it))),
        }
    }

    /// Returns the items of a list, which may be absent.
    pub(super) fn items(&self) -> Parsed<Vec<Self>> {
        let item = |(index, value)| Self {
            path: format!("{}[{index}]", self.path),
            value,
        };
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(all) => Ok(all.iter().enumerate().map(item).collect()),
            _ => Err(self.expected("a list")),
        }
    }

    /// Reads every item of a list, up to the first mistake.
    pub(super) fn list<T>(&self, read: impl FnMut(&Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        self.items()?.iter().map(read).collect()
    }

    /// Visits every item of a list, and returns all mistakes.
    pub(super) fn each(&self, mut visit: impl FnMut(&Self) -> Parsed<()>) -> Vec<Mistake> {
        match self.items() {
            Ok(items) => items.iter().filter_map(|it| visit(it).err()).collect(),
            Err(mistake) => vec![mistake],
        }
    }

    /// Returns a string, which is empty if it is absent.
    pub(super) fn text(&self) -> Parsed<&'a str> {
        match self.value {
            Value::Null => Ok(""),
            Value::String(text) => Ok(text),
            _ => Err(self.expected("a string")),
        }
    }

    /// Returns a number, which may be quoted.
    pub(super) fn number<T: TryFrom<u64>>(&self) -> Option<T> {
        let quoted = || self.value.as_str()?.parse().ok();
        self.value.as_u64().or_else(quoted)?.try_into().ok()
    }

    /// Returns a CIDR, or a single address.
    pub(super) fn cidr(&self) -> Parsed<IpNet> {
        let text = self.text()?;
        let cidr = parse_cidr(text).or_else(|| Some(text.parse::<IpAddr>().ok()?.into()));
        cidr.ok_or_else(|| self.expected("a CIDR such as 10.0.0.0/8"))
    }
}
