//! Cross-origin resource sharing (CORS), as defined by the Fetch standard.

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue, Method};

/// The CORS policy of a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CorsPolicy {
    /// The allowed origins. A `*` within an origin matches one or more DNS labels. A `*` on its own
    /// matches any origin.
    pub(crate) origins: Vec<String>,
    /// Whether a `*` within an origin matches only one label.
    pub(crate) has_single_label_wildcards: bool,
    pub(crate) methods: CorsList,
    pub(crate) headers: CorsList,
    /// The response headers that scripts in the browser are allowed to read.
    pub(crate) exposed: CorsList,
    /// Whether cross-origin requests are allowed to include credentials, such as cookies.
    pub(crate) credentials: bool,
    /// How long browsers may cache a preflight response, in seconds.
    pub(crate) max_age: u32,
}

/// A comma-separated list of method or header names, or the wildcard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CorsList {
    All,
    Only(HeaderValue),
}

impl Default for CorsList {
    fn default() -> Self {
        Self::Only(HeaderValue::from_static(""))
    }
}

/// Returns whether a request is a CORS preflight.
pub(crate) fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(ORIGIN)
        && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Returns whether `origin` matches the pattern `allowed`.
fn is_allowed(origin: &str, allowed: &str) -> bool {
    let allowed = allowed.to_ascii_lowercase();
    // Browsers omit default ports.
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

impl CorsPolicy {
    /// Returns the request's `Origin` header if the policy allows it.
    fn origin<'a>(&self, request_headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        let allows_all = self.origins.iter().any(|it| it == "*");
        let value = request_headers.get(ORIGIN)?;
        (allows_all || self.lists_origin(request_headers)).then_some(value)
    }

    /// Returns whether a pattern other than `*` matches the request's `Origin` header.
    fn lists_origin(&self, request_headers: &HeaderMap) -> bool {
        let Some(Ok(origin)) = request_headers.get(ORIGIN).map(HeaderValue::to_str) else {
            return false;
        };
        let origin = origin.to_ascii_lowercase();
        let labels = |it: &str| it.matches('.').count();
        let is_too_deep = |it| self.has_single_label_wildcards && labels(it) != labels(&origin);
        let mut listed = self.origins.iter().filter(|it| *it != "*");
        listed.any(|it| is_allowed(&origin, it) && !is_too_deep(it))
    }

    /// Adds the CORS headers to a response. If the request's origin is not allowed, only the `Vary`
    /// header is added. A backend can allow credentials only for a listed origin.
    pub(crate) fn add_headers(&self, request_headers: &HeaderMap, response: &mut HeaderMap) {
        response.append(VARY, HeaderValue::from_static("Origin"));
        if !self.lists_origin(request_headers) {
            response.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        }
        let Some(origin) = self.origin(request_headers) else {
            return;
        };
        response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        if self.credentials {
            response.insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
        match &self.exposed {
            CorsList::Only(names) if !names.is_empty() => {
                response.insert(ACCESS_CONTROL_EXPOSE_HEADERS, names.clone());
            }
            CorsList::All if !self.credentials => {
                response.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
            }
            CorsList::Only(_) | CorsList::All => {}
        }
    }

    /// Builds the headers of the response to a preflight request.
    pub(crate) fn preflight_headers(&self, request_headers: &HeaderMap) -> HeaderMap {
        let mut response = HeaderMap::new();
        self.add_headers(request_headers, &mut response);
        if self.origin(request_headers).is_none() {
            return response;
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
                CorsList::All => request_headers.get(wanted),
                CorsList::Only(names) => Some(names).filter(|it| !it.is_empty()),
            };
            if let Some(value) = value {
                response.insert(name, value.clone());
            }
        }
        response.insert(ACCESS_CONTROL_MAX_AGE, self.max_age.into());
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_allows_credentials_only_for_a_listed_origin() {
        for (origins, origin, expected) in [
            ("*", "https://other.example", false),
            ("https://ui.example", "https://other.example", false),
            ("* https://ui.example", "https://other.example", false),
            ("* https://ui.example", "https://ui.example", true),
            ("https://*.example", "https://ui.example", true),
        ] {
            let policy = CorsPolicy {
                origins: origins.split(' ').map(str::to_owned).collect(),
                ..CorsPolicy::default()
            };
            let header =
                |name, value| HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
            let mut response = header(ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
            policy.add_headers(&header(ORIGIN, origin), &mut response);
            let allowed = response.contains_key(ACCESS_CONTROL_ALLOW_CREDENTIALS);
            assert_eq!(allowed, expected, "{origins}: {origin}");
        }
    }

    #[test]
    fn origins_match_as_documented() {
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
