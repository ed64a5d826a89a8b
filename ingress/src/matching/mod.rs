//! The building blocks of rule matching: hostnames, regular expressions and normalized requests.

pub(crate) mod hosts;
pub(crate) mod pattern;
pub(crate) mod request;
