//! Reads the values of ingress-nginx's annotations, and records which of them take effect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::compile::ingresses::annotations::{
    AnnotationMeaning, accepted, classify, is_accepted, items,
};

const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// The result of reading an annotation.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::compile::ingresses) enum Outcome {
    Implemented,
    /// The annotation has no effect, for this reason.
    Ignored(String),
    /// The annotation restricts access and cannot be enforced, for this reason.
    Denies(String),
}

pub(super) struct Reader<'a> {
    all: &'a BTreeMap<String, String>,
    accepted: BTreeSet<&'a str>,
    /// The outcome of each annotation that was read, by its full key.
    pub(super) outcomes: BTreeMap<String, Outcome>,
}

impl<'a> Reader<'a> {
    /// Returns a reader, or `None` if there is no annotation of ingress-nginx.
    pub(super) fn new(all: &'a BTreeMap<String, String>) -> Option<Self> {
        all.keys().any(|it| it.starts_with(PREFIX)).then(|| Self {
            all,
            accepted: accepted(all),
            outcomes: BTreeMap::new(),
        })
    }

    /// Returns the value of an annotation without recording an outcome.
    pub(super) fn peek(&self, name: &str) -> Option<&'a str> {
        self.all.get(&[PREFIX, name].concat()).map(|it| it.trim())
    }

    pub(super) fn record(&mut self, name: &str, outcome: Outcome) {
        self.outcomes.insert([PREFIX, name].concat(), outcome);
    }

    /// Returns whether the owner has agreed that the annotation is not enforced.
    pub(super) fn is_waived(&self, name: &str) -> bool {
        is_accepted(&[PREFIX, name].concat(), &self.accepted)
    }

    /// Returns whether the annotation restricts access, and is not waived.
    pub(super) fn restricts(&self, name: &str) -> bool {
        self.peek(name).is_some()
            && !self.is_waived(name)
            && matches!(
                classify(&[PREFIX, name].concat(), self.all),
                AnnotationMeaning::Restricts(_)
            )
    }

    /// Parses an annotation that does not restrict access. An invalid value is ignored.
    pub(super) fn setting<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.peek(name)?;
        if value.is_empty() {
            self.record(name, Outcome::Implemented);
            return None;
        }
        self.note(name, parse(value), Outcome::Ignored)
    }

    /// Parses an annotation that restricts access. An invalid value denies all requests.
    pub(super) fn protection<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.peek(name).filter(|_| self.restricts(name))?;
        self.note(name, parse(value), Outcome::Denies)
    }

    fn note<T>(
        &mut self,
        name: &str,
        parsed: Result<T, String>,
        failure: fn(String) -> Outcome,
    ) -> Option<T> {
        let outcome = parsed.as_ref().err().cloned();
        self.record(name, outcome.map_or(Outcome::Implemented, failure));
        parsed.ok()
    }
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match &*text.to_ascii_lowercase() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

pub(super) fn number(text: &str) -> Result<u32, String> {
    text.parse()
        .map_err(|_| format!("{text:?} is not a whole number"))
}

/// Parses a list of CIDRs and addresses.
pub(super) fn ranges(text: &str) -> Result<Vec<IpNet>, String> {
    let range = |it: &str| {
        let parsed = it
            .parse()
            .or_else(|_| it.parse::<IpAddr>().map(IpNet::from));
        parsed.map_err(|_| format!("{it:?} is neither a CIDR nor an IP address"))
    };
    let all = items(text).map(range).collect::<Result<Vec<_>, _>>()?;
    if all.is_empty() {
        return Err("the list is empty".to_owned());
    }
    Ok(all)
}

/// Returns a parser that accepts only the `choices`, in any letter case.
pub(super) fn one_of<T: Copy>(choices: &[(&str, T)]) -> impl Fn(&str) -> Result<T, String> {
    move |text| {
        let found = choices.iter().find(|it| it.0.eq_ignore_ascii_case(text));
        found
            .map(|it| it.1)
            .ok_or_else(|| format!("the value {text:?} is not supported"))
    }
}
