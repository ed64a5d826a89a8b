//! URLs, request targets and header values with nginx variables, such as `/$2` or `$host`.

use std::fmt::Write;

use http::HeaderName;
use http::uri::PathAndQuery;

use crate::matching::pattern::Pattern;
use crate::matching::request;

/// A text with variables.
#[derive(Clone, Debug, Default)]
pub(crate) struct Template(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    /// A group of the rule's regular expression.
    Group(usize),
    Variable(fn(&Variables<'_>) -> String),
    Header(HeaderVariable),
}

/// A variable that only header values can use.
#[derive(Clone, Debug)]
pub(crate) enum HeaderVariable {
    /// A request header, as the backend would receive it.
    Request(HeaderName),
    ServiceName,
    ServicePort,
    Namespace,
}

/// The properties of a request that a template can use.
pub(crate) struct Variables<'a> {
    pub(crate) method: &'a str,
    pub(crate) scheme: &'a str,
    /// The `Host` header, with its port.
    pub(crate) authority: &'a str,
    /// The path and the query, as the client sent them.
    pub(crate) target: &'a str,
    /// The normalized path.
    pub(crate) path: &'a str,
    /// The regular expression of the matched rule.
    pub(crate) regex: Option<&'a Pattern>,
}

impl Variables<'_> {
    pub(crate) fn host(&self) -> String {
        let host = request::normalize_host(self.authority);
        host.unwrap_or_default().into_owned()
    }

    fn query(&self) -> &str {
        self.target.split_once('?').map_or("", |(_, query)| query)
    }
}

fn variable(name: &str) -> Option<fn(&Variables<'_>) -> String> {
    Some(match name {
        "scheme" | "pass_access_scheme" => |it| it.scheme.to_owned(),
        // A method can contain `#` and `&`.
        "request_method" => |it| escape(it.method),
        "host" => |it| it.host(),
        "http_host" | "best_http_host" => |it| it.authority.to_owned(),
        "request_uri" => |it| it.target.to_owned(),
        "escaped_request_uri" => |it| escape(it.target),
        "uri" => |it| it.path.to_owned(),
        "args" | "query_string" => |it| it.query().to_owned(),
        "is_args" => |it| if it.query().is_empty() { "" } else { "?" }.to_owned(),
        _ => return None,
    })
}

fn header_variable(name: &str) -> Option<HeaderVariable> {
    let header = match name {
        "service_name" => return Some(HeaderVariable::ServiceName),
        "service_port" => return Some(HeaderVariable::ServicePort),
        "namespace" => return Some(HeaderVariable::Namespace),
        "remote_addr" => "x-real-ip",
        "proxy_add_x_forwarded_for" => "x-forwarded-for",
        "server_port" | "pass_port" => "x-forwarded-port",
        "req_id" | "request_id" => "x-request-id",
        _ => name.strip_prefix("http_")?,
    };
    let header = header.replace('_', "-").parse();
    header.ok().map(HeaderVariable::Request)
}

/// Percent-encodes all but the unreserved characters (RFC 3986, section 2.3).
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            // Writing into a String does not fail.
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

impl Template {
    /// The maximum number of variables, each of which can be as long as a request target.
    const MAX_VARIABLES: usize = 16;

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if !text.bytes().all(|it| it.is_ascii_graphic()) {
            return Err(format!("{text:?} has characters that a URL cannot contain"));
        }
        Self::with_variables(text, |_| None)
    }

    /// Parses a header value.
    pub(crate) fn header(text: &str) -> Result<Self, String> {
        if !text.bytes().all(|it| matches!(it, b' '..=b'~')) {
            return Err(format!("{text:?} is not printable ASCII"));
        }
        Self::with_variables(text, header_variable)
    }

    fn with_variables(
        text: &str,
        more: fn(&str) -> Option<HeaderVariable>,
    ) -> Result<Self, String> {
        if text.matches('$').count() > Self::MAX_VARIABLES {
            return Err(format!(
                "it has more than {} variables",
                Self::MAX_VARIABLES
            ));
        }
        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let end = if piece.starts_with(|it: char| it.is_ascii_digit()) {
                Some(1)
            } else {
                piece.find(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            };
            let braced = piece.strip_prefix('{').and_then(|it| it.split_once('}'));
            let (name, rest) = braced.unwrap_or(piece.split_at(end.unwrap_or(piece.len())));
            let part = name.parse().ok().map(Part::Group);
            let part = part.or_else(|| variable(name).map(Part::Variable));
            let part = part.or_else(|| more(name).map(Part::Header));
            parts.push(part.ok_or_else(|| format!("the variable ${name} is not supported"))?);
            parts.push(Part::Text(rest.to_owned()));
        }
        Ok(Self(parts))
    }

    pub(crate) fn expand(&self, variables: &Variables<'_>) -> String {
        self.expand_with(variables, |_| String::new())
    }

    /// Like [`expand`](Self::expand), with the values of header variables from `lookup`.
    pub(crate) fn expand_with(
        &self,
        variables: &Variables<'_>,
        lookup: impl Fn(&HeaderVariable) -> String,
    ) -> String {
        if let [Part::Text(only)] = &self.0[..] {
            return only.clone();
        }
        // A protected rule also matches a path with encoded characters, such as `%2F`.
        let decoded = request::decode_reserved(variables.path);
        let decoded = request::normalize_path(decoded.as_bytes()).unwrap_or_default();
        let groups = (variables.regex).and_then(|it| {
            it.captures(variables.path)
                .or_else(|| it.captures(&decoded))
        });
        let mut text = String::new();
        for part in &self.0 {
            match part {
                Part::Text(literal) => text += literal,
                Part::Variable(value) => text += &value(variables),
                Part::Header(name) => text += &lookup(name),
                Part::Group(index) => {
                    let group = groups.as_ref().and_then(|it| it.get(*index));
                    text += group.map_or("", |it| it.as_str());
                }
            }
        }
        text
    }

    /// Returns the rewritten target of a request, or `None` if it is invalid. The request's query
    /// is appended, unless the template ends with `?`.
    pub(crate) fn rewrite(&self, variables: &Variables<'_>) -> Option<PathAndQuery> {
        let mut target = self.expand(variables);
        if !target.starts_with('/') {
            target.insert(0, '/');
        }
        if target.ends_with('?') {
            target.pop();
        } else if !variables.query().is_empty() {
            target.push(if target.contains('?') { '&' } else { '?' });
            target += variables.query();
        }
        // A group can turn a harmless segment, such as `files..`, into `..`.
        request::normalize_path(target.as_bytes()).ok()?;
        target.try_into().ok()
    }
}
