//! Validates and compiles the filters of HTTPRoutes and GRPCRoutes.

use http::header::HOST;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, HeaderValue};
use viaduct_model::{HeaderChange, HeaderModifier, PathModifier, RouteFilter};

use crate::headers::cors::{CorsList, CorsPolicy};
use crate::matching::request;
use crate::table::action::{HeaderChanges, PathRewrite, RedirectAction, Rewrites, Scheme};

/// Framing and hop-by-hop headers. Filters must not change them, because that would allow request
/// or response smuggling.
pub(super) const PROTECTED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub(super) fn unsupported(what: &str, value: &str) -> String {
    format!("{what} {value:?} is not supported")
}

pub(super) fn header_name(name: &str) -> Result<HeaderName, String> {
    HeaderName::from_bytes(name.as_bytes())
        .map_err(|_| format!("{name:?} is not a valid header name"))
}

/// Compiles a `RequestHeaderModifier` or `ResponseHeaderModifier` filter into `changes`. Fails for
/// any other filter type.
pub(super) fn compile_header_filter(
    filter: &RouteFilter,
    changes: &mut Rewrites,
) -> Result<(), String> {
    let (modifier, target) = match &filter.r#type[..] {
        "RequestHeaderModifier" => (&filter.request_header_modifier, &mut changes.request),
        "ResponseHeaderModifier" => (&filter.response_header_modifier, &mut changes.response),
        other => return Err(unsupported("the filter", other)),
    };
    let HeaderModifier { set, add, remove } = modifier.clone().unwrap_or_default();
    let pairs = |all: Vec<HeaderChange>| {
        let all = all.into_iter().map(|it| {
            let value = HeaderValue::from_str(&it.value);
            let value = value.map_err(|_| format!("{:?} is not a valid header value", it.value))?;
            Ok((header_name(&it.name)?, value))
        });
        all.collect::<Result<_, String>>()
    };
    let wanted = HeaderChanges {
        set: pairs(set)?,
        add: pairs(add)?,
        remove: remove
            .iter()
            .map(|it| header_name(it))
            .collect::<Result<_, _>>()?,
    };
    validate_header_changes(&wanted)?;
    *target = wanted;
    Ok(())
}

/// Rejects header changes that would break message framing or leave a request without exactly one
/// valid `Host`.
pub(super) fn validate_header_changes(changes: &HeaderChanges) -> Result<(), String> {
    let HeaderChanges { set, add, remove } = changes;
    let more = add.iter().map(|(name, _)| name).chain(remove);
    let mut names = set.iter().map(|(name, _)| name).chain(more.clone());
    if let Some(name) = names.find(|it| PROTECTED_HEADERS.contains(&it.as_str())) {
        return Err(unsupported("changing the header", name.as_str()));
    }
    let is_host = |value: &HeaderValue| {
        let value = value.to_str().ok();
        value.is_some_and(|it| request::normalize_host(it).is_ok())
    };
    let mut hosts = set.iter().filter(|(name, _)| *name == HOST);
    if more.clone().any(|it| *it == HOST) || hosts.any(|(_, value)| !is_host(value)) {
        return Err("a request must keep exactly one valid Host header".to_owned());
    }
    Ok(())
}

pub(super) fn cors(asked: &viaduct_model::CorsFilter) -> Result<CorsPolicy, String> {
    let listed = |names: &[String]| {
        if names.iter().any(|it| it == "*") {
            return Ok(CorsList::All);
        }
        let names = names.join(", ");
        let value = HeaderValue::from_str(&names);
        let value = value.map_err(|_| format!("{names:?} is not a valid list of names"))?;
        Ok::<_, String>(CorsList::Only(value))
    };
    Ok(CorsPolicy {
        origins: asked.allow_origins.clone(),
        has_single_label_wildcards: false,
        methods: listed(&asked.allow_methods)?,
        headers: listed(&asked.allow_headers)?,
        exposed: listed(&asked.expose_headers)?,
        credentials: asked.allow_credentials.unwrap_or(false),
        max_age: asked.max_age.unwrap_or(5),
    })
}

pub(super) fn redirect(asked: &viaduct_model::RedirectFilter) -> Result<RedirectAction, String> {
    let status = asked.status_code.unwrap_or(302);
    if !matches!(status, 301 | 302 | 303 | 307 | 308) {
        return Err(unsupported("the status", &status.to_string()));
    }
    let scheme = match asked.scheme.as_deref() {
        None => None,
        Some("http") => Some(Scheme::Http),
        Some("https") => Some(Scheme::Https),
        Some(other) => return Err(unsupported("the scheme", other)),
    };
    if let Some(name) = &asked.hostname {
        host(name)?;
    }
    Ok(RedirectAction {
        status,
        scheme,
        host: asked.hostname.as_deref().map(Into::into),
        port: asked.port,
        path: asked.path.as_ref().map(path_rewrite).transpose()?,
    })
}

pub(super) fn host(name: &str) -> Result<HeaderValue, String> {
    let is_host = Authority::try_from(name).is_ok_and(|it| it.host() == name);
    let value = HeaderValue::from_str(name).ok().filter(|_| is_host);
    value.ok_or_else(|| format!("{name:?} is not a valid hostname"))
}

pub(super) fn path_rewrite(spec: &PathModifier) -> Result<PathRewrite, String> {
    let (new, path): (fn(Box<str>) -> PathRewrite, _) = match &spec.r#type[..] {
        "ReplaceFullPath" => (PathRewrite::Full, &spec.replace_full_path),
        "ReplacePrefixMatch" => (PathRewrite::Prefix, &spec.replace_prefix_match),
        other => return Err(unsupported("the path type", other)),
    };
    let path = path.as_deref().unwrap_or_default();
    let is_path = path.is_empty()
        || path.starts_with('/')
            && PathAndQuery::try_from(path).is_ok_and(|it| it.query().is_none())
            && !path.contains('#');
    if is_path {
        Ok(new(path.into()))
    } else {
        Err(format!("{path:?} is not a valid path"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_filters_cannot_break_framing_or_host() {
        let changes = |set: &[(&str, &str)], add: &[(&str, &str)], remove: &[&str]| {
            let pairs = |all: &[(&str, &str)]| {
                let all = all.iter().map(|(name, value)| HeaderChange {
                    name: (*name).to_owned(),
                    value: (*value).to_owned(),
                });
                all.collect()
            };
            let filter = RouteFilter {
                r#type: "RequestHeaderModifier".to_owned(),
                request_header_modifier: Some(HeaderModifier {
                    set: pairs(set),
                    add: pairs(add),
                    remove: remove.iter().map(|it| (*it).to_owned()).collect(),
                }),
                ..RouteFilter::default()
            };
            compile_header_filter(&filter, &mut Rewrites::default()).is_ok()
        };
        assert!(changes(
            &[("X-A", "b"), ("Host", "a.example:80")],
            &[("X-B", "c")],
            &["X-C"]
        ));
        assert!(!changes(&[("Content-Length", "5")], &[], &[]));
        assert!(!changes(&[], &[("transfer-encoding", "chunked")], &[]));
        assert!(!changes(&[], &[], &["Connection"]));
        assert!(!changes(&[("Host", "a b")], &[], &[]));
        assert!(!changes(&[], &[("Host", "a.example")], &[]));
        assert!(!changes(&[], &[], &["host"]));
    }

    #[test]
    fn invalid_hosts_and_paths_are_rejected() {
        assert!(host("shop.example").is_ok());
        for name in ["a b", "a/b", "user@a", "a:80", "a\r\nb", ""] {
            assert!(host(name).is_err(), "{name}");
        }
        let path = |text: &str| {
            path_rewrite(&PathModifier {
                r#type: "ReplaceFullPath".to_owned(),
                replace_full_path: Some(text.to_owned()),
                replace_prefix_match: None,
            })
        };
        assert!(path("/a/b").is_ok() && path("").is_ok());
        for text in ["a", "/a?b", "/a#b", "/a b", "/a\r\nb"] {
            assert!(path(text).is_err(), "{text}");
        }
    }
}
