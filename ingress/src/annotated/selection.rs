//! Selects a backend or an endpoint by a request's headers and cookies.

use http::header::COOKIE;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::matching::pattern::ValuePattern;

/// Returns the value of the first cookie called `name`.
fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let lines = headers.get_all(COOKIE).into_iter();
    let mut pairs = lines.flat_map(|it| it.as_bytes().split(|byte| *byte == b';'));
    pairs.find_map(|it| {
        it.trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// The header and the cookie that override the weight of a canary.
#[derive(Clone, Debug, Default)]
pub(crate) struct CanarySelector {
    pub(crate) header: Option<HeaderName>,
    /// The header value that selects the canary, in place of `always` and `never`.
    pub(crate) value: Option<ValuePattern>,
    pub(crate) cookie: Option<String>,
}

impl CanarySelector {
    /// Returns whether a request goes to the canary, or `None` if the weight decides.
    pub(crate) fn selects(&self, headers: &HeaderMap) -> Option<bool> {
        let keyword = |value: &[u8]| match value {
            b"always" => Some(true),
            b"never" => Some(false),
            _ => None,
        };
        let header = self.header.as_ref().and_then(|it| headers.get(it));
        let by_header = header.and_then(|it| match &self.value {
            Some(value) => value.matches(it.as_bytes()).then_some(true),
            None => keyword(it.as_bytes()),
        });
        by_header.or_else(|| keyword(cookie(headers, self.cookie.as_ref()?)?))
    }
}

/// Session affinity by a cookie that holds the token of an endpoint.
#[derive(Debug)]
pub(crate) struct CookieAffinity {
    pub(crate) name: String,
    /// The `Path` attribute, if it is not the path of the rule.
    pub(crate) path: Option<String>,
    /// Further attributes, each after a semicolon.
    pub(crate) attributes: String,
    /// Whether the cookie is `Secure` over plain HTTP too.
    pub(crate) is_secure: bool,
}

impl CookieAffinity {
    /// Returns the endpoint token in a request's cookie.
    pub(crate) fn token(&self, headers: &HeaderMap) -> Option<u64> {
        let value = str::from_utf8(cookie(headers, &self.name)?).ok()?;
        u64::from_str_radix(value, 16).ok()
    }

    /// Returns the `Set-Cookie` value that binds a client to the endpoint with `token`.
    pub(crate) fn set_cookie(&self, token: u64, path: &str, is_https: bool) -> Option<HeaderValue> {
        let (name, attributes) = (&self.name, &self.attributes);
        let path = self.path.as_deref().unwrap_or(path);
        let secure = if self.is_secure || is_https {
            "; Secure"
        } else {
            ""
        };
        let text = format!("{name}={token:016x}; Path={path}{attributes}{secure}; HttpOnly");
        text.try_into().ok()
    }
}
