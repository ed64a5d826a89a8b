//! Parses the annotations that shape traffic: redirects, limits, CORS, canaries and affinity.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;

use super::reader::{Reader, boolean, number, one_of, ranges};
use crate::annotated::rate_limit::{ClientUsages, Rate, RateLimit};
use crate::annotated::selection::{CanarySelector, CookieAffinity};
use crate::annotated::template::Template;
use crate::compile::filters::header_name;
use crate::compile::ingresses::annotations::items;
use crate::headers::cors::{CorsList, CorsPolicy};
use crate::matching::pattern::{Pattern, ValuePattern};

const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,\
    Cache-Control,Content-Type,Range,Authorization";
/// The default of `cors-max-age`: 20 days.
const CORS_MAX_AGE: u32 = 1_728_000;

/// The share of requests that a canary Ingress receives.
#[derive(Debug)]
pub(in crate::compile::ingresses) struct Canary {
    pub(in crate::compile::ingresses) selector: CanarySelector,
    /// The weights of the main backend and of the canary.
    pub(in crate::compile::ingresses) weights: [u32; 2],
}

pub(super) fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"]
        .iter()
        .any(|it| text.starts_with(it))
}

/// Returns the status and the target of a redirect. A temporal one wins over a permanent one.
pub(super) fn redirect(reader: &mut Reader<'_>) -> Option<(u16, Template)> {
    let kinds = [("temporal-redirect", 302), ("permanent-redirect", 301)];
    kinds.into_iter().find_map(|(name, default)| {
        let location = reader.setting(name, Template::parse)?;
        let status = reader.setting(&format!("{name}-code"), |text| {
            let status = text.parse().ok().filter(|it| (300..=308).contains(it));
            status.ok_or_else(|| format!("{text:?} is not a status from 300 to 308"))
        });
        Some((status.unwrap_or(default), location))
    })
}

pub(super) fn app_root(path: &str) -> Result<Template, String> {
    if !path.starts_with('/') || path == "/" {
        return Err(format!("{path:?} is not a path below /"));
    }
    Template::parse(&format!("$scheme://$http_host{path}"))
}

/// Parses a size in bytes, with an optional suffix `k`, `m` or `g`.
pub(super) fn size(text: &str) -> Result<u64, String> {
    let lowercase = text.to_ascii_lowercase();
    let mut units = [("k", 10), ("m", 20), ("g", 30), ("", 0)].into_iter();
    let size = units.find_map(|(unit, shift)| {
        let count: u64 = lowercase.strip_suffix(unit)?.parse().ok()?;
        count.checked_mul(1 << shift)
    });
    size.ok_or_else(|| format!("{text:?} is not a size such as 8m"))
}

pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    match number(text)? {
        0 => Err("a timeout must be at least 1 second".to_owned()),
        count => Ok(Duration::from_secs(count.into())),
    }
}

pub(super) fn cors(reader: &mut Reader<'_>) -> Option<CorsPolicy> {
    reader.setting("enable-cors", boolean).filter(|it| *it)?;
    let mut list = |name, default| {
        let parse = |it: &str| {
            it.parse()
                .map_err(|_| format!("{it:?} is not a list of names"))
        };
        CorsList::Only(
            reader
                .setting(name, parse)
                .unwrap_or(HeaderValue::from_static(default)),
        )
    };
    let methods = list("cors-allow-methods", CORS_METHODS);
    let headers = list("cors-allow-headers", CORS_HEADERS);
    let exposed = list("cors-expose-headers", "");
    let origins = reader.setting("cors-allow-origin", Ok).unwrap_or("*");
    let origins: Vec<_> = items(origins).map(str::to_owned).collect();
    let credentials = reader.setting("cors-allow-credentials", boolean);
    Some(CorsPolicy {
        // ingress-nginx responds with a literal `*`, for which browsers refuse credentials. This
        // proxy names the origin, so it has to withhold the permission itself.
        credentials: credentials.unwrap_or(true) && !origins.iter().any(|it| it == "*"),
        origins,
        has_single_label_wildcards: true,
        methods,
        headers,
        exposed,
        max_age: reader
            .setting("cors-max-age", number)
            .unwrap_or(CORS_MAX_AGE),
    })
}

pub(super) fn canary(reader: &mut Reader<'_>) -> Option<Canary> {
    reader.setting("canary", boolean).filter(|it| *it)?;
    let total = reader
        .setting("canary-weight-total", number)
        .unwrap_or(100)
        .max(1);
    let weight = reader
        .setting("canary-weight", number)
        .unwrap_or(0)
        .min(total);
    let value = reader.setting("canary-by-header-value", |it| {
        Ok(ValuePattern::Exact(it.into()))
    });
    let pattern = reader.setting("canary-by-header-pattern", Pattern::anywhere);
    let selector = CanarySelector {
        header: reader.setting("canary-by-header", header_name),
        value: value.or(pattern.map(ValuePattern::Regex)),
        cookie: reader.setting("canary-by-cookie", cookie_text),
    };
    Some(Canary {
        selector,
        weights: [total - weight, weight],
    })
}

/// Parses the name of a cookie, or the value of one of its attributes.
fn cookie_text(text: &str) -> Result<String, String> {
    let is_valid = text
        .bytes()
        .all(|it| it.is_ascii_graphic() && !b";=,\"".contains(&it));
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| format!("a cookie cannot contain {text:?}"))
}

pub(super) fn affinity(reader: &mut Reader<'_>) -> Option<CookieAffinity> {
    reader.setting("affinity", one_of(&[("cookie", ())]))?;
    reader.setting("affinity-mode", one_of(&[("persistent", ())]));
    reader.setting("affinity-canary-behavior", one_of(&[("sticky", ())]));
    reader.setting("session-cookie-change-on-failure", one_of(&[("true", ())]));
    let expires = reader.setting("session-cookie-expires", number);
    let max_age = reader.setting("session-cookie-max-age", number).or(expires);
    let mut attributes = String::new();
    for (name, value) in [
        ("Max-Age", max_age.map(|it| it.to_string())),
        (
            "Domain",
            reader.setting("session-cookie-domain", cookie_text),
        ),
        (
            "SameSite",
            reader.setting("session-cookie-samesite", cookie_text),
        ),
    ] {
        if let Some(value) = value {
            // Writing into a String does not fail.
            let _ = write!(attributes, "; {name}={value}");
        }
    }
    let name = reader.setting("session-cookie-name", cookie_text);
    Some(CookieAffinity {
        name: name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
        path: reader.setting("session-cookie-path", cookie_text),
        attributes,
        is_secure: reader.setting("session-cookie-secure", boolean) == Some(true),
    })
}

pub(super) fn rate_limit(
    reader: &mut Reader<'_>,
    clients: impl FnOnce() -> Arc<ClientUsages>,
) -> Option<RateLimit> {
    let mut positive = |name| reader.setting(name, number).filter(|it| *it > 0);
    let multiplier = positive("limit-burst-multiplier").unwrap_or(5);
    let rates = [("limit-rps", 1), ("limit-rpm", 60)].map(|(name, seconds)| {
        positive(name).map(|count| Rate {
            interval: Duration::from_secs(seconds) / count,
            burst: count.saturating_mul(multiplier),
        })
    });
    let in_flight = positive("limit-connections");
    let exempt = ["limit-allowlist", "limit-whitelist"].map(|it| reader.setting(it, ranges));
    (in_flight.is_some() || rates.iter().any(Option::is_some)).then(|| RateLimit {
        rates,
        in_flight,
        exempt: exempt.into_iter().flatten().flatten().collect(),
        clients: clients(),
    })
}
