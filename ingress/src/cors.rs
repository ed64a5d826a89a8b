//! Which pages of other origins may use answers (CORS, of the Fetch standard).

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue, Method};
use pingora_core::Result;
use pingora_http::ResponseHeader;

/// What pages may do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Cors {
    /// Their origins. A star stands for any names.
    pub(crate) origins: Vec<String>,
    pub(crate) methods: Listed,
    pub(crate) headers: Listed,
    /// The headers of answers that they may read.
    pub(crate) exposed: Listed,
    /// Whether they may send cookies.
    pub(crate) credentials: bool,
    /// How long browsers remember this, in seconds.
    pub(crate) seconds: u32,
}

/// Names with commas between them, or all that there are.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Listed {
    All,
    These(HeaderValue),
}

impl Default for Listed {
    fn default() -> Self {
        Self::These(HeaderValue::from_static(""))
    }
}

/// Whether a browser only asks what a page may do.
pub(crate) fn is_question(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(ORIGIN)
        && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Whether an origin is one that is allowed.
fn is_allowed(origin: &str, allowed: &str) -> bool {
    let allowed = allowed.to_ascii_lowercase();
    // Browsers leave out usual ports.
    let plain = match allowed.split_once("://") {
        Some(("http", host)) => host.strip_suffix(":80"),
        Some(("https", host)) => host.strip_suffix(":443"),
        _ => None,
    };
    let plain = plain.and_then(|host| allowed.find(host).map(|at| at + host.len()));
    let allowed = &allowed[..plain.unwrap_or(allowed.len())];
    let Some((before, behind)) = allowed.split_once('*') else {
        return origin == allowed;
    };
    if (before, behind) == ("", "") {
        return true;
    }
    let names = origin.strip_prefix(before);
    let names = names.and_then(|it| it.strip_suffix(behind));
    let is_name = |it: char| it.is_ascii_alphanumeric() || ".-_".contains(it);
    names.is_some_and(|it| !it.is_empty() && it.chars().all(is_name))
}

impl Cors {
    /// The origin of a request, if it is allowed.
    fn origin<'a>(&self, asked: &'a HeaderMap) -> Option<&'a HeaderValue> {
        let value = asked.get(ORIGIN)?;
        let origin = value.to_str().ok()?.to_ascii_lowercase();
        let mut allowed = self.origins.iter();
        allowed.any(|it| is_allowed(&origin, it)).then_some(value)
    }

    /// Has an answer say what the page that has asked may do with it.
    pub(crate) fn allow(&self, asked: &HeaderMap, answer: &mut ResponseHeader) -> Result<()> {
        answer.append_header(VARY, "Origin")?;
        let Some(origin) = self.origin(asked) else {
            return Ok(());
        };
        answer.insert_header(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone())?;
        if self.credentials {
            answer.insert_header(ACCESS_CONTROL_ALLOW_CREDENTIALS, "true")?;
        }
        match &self.exposed {
            Listed::These(names) if !names.is_empty() => {
                answer.insert_header(ACCESS_CONTROL_EXPOSE_HEADERS, names.clone())?;
            }
            Listed::All if !self.credentials => {
                answer.insert_header(ACCESS_CONTROL_EXPOSE_HEADERS, "*")?;
            }
            Listed::These(_) | Listed::All => {}
        }
        Ok(())
    }

    /// The answer to a browser that asks what a page may do.
    pub(crate) fn answer(&self, asked: &HeaderMap) -> Result<ResponseHeader> {
        let mut answer = ResponseHeader::build(204, Some(8))?;
        self.allow(asked, &mut answer)?;
        if self.origin(asked).is_none() {
            return Ok(answer);
        }
        for (name, listed, wanted) in [
            (
                ACCESS_CONTROL_ALLOW_METHODS,
                &self.methods,
                ACCESS_CONTROL_REQUEST_METHOD,
            ),
            (
                ACCESS_CONTROL_ALLOW_HEADERS,
                &self.headers,
                ACCESS_CONTROL_REQUEST_HEADERS,
            ),
        ] {
            let value = match listed {
                Listed::All => asked.get(wanted),
                Listed::These(names) => Some(names).filter(|it| !it.is_empty()),
            };
            if let Some(value) = value {
                answer.insert_header(name, value.clone())?;
            }
        }
        answer.insert_header(ACCESS_CONTROL_MAX_AGE, self.seconds.to_string())?;
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_compared_as_the_api_documents_it() {
        for (origin, allowed, expected) in [
            ("https://a.example", "https://a.example", true),
            ("https://a.example", "https://a.example:443", true),
            ("https://a.example:444", "https://a.example", false),
            ("http://a.example", "https://a.example", false),
            ("https://a.b.example", "https://*.example", true),
            ("https://example", "https://*.example", false),
            ("https://evil.test/.example", "https://*.example", false),
            ("https://a.example.evil.test", "https://*.example", false),
            ("http://a.example:8080", "http://*:8080", true),
            ("null", "*", true),
        ] {
            assert_eq!(is_allowed(origin, allowed), expected, "{origin} {allowed}");
        }
    }
}
