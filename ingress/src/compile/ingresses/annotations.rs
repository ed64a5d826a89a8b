//! Classifies the annotations of other ingress controllers.
//!
//! Names are matched by their words rather than from a full list. A variant that a controller adds
//! later, such as another `auth-*` or `*-snippet`, therefore fails closed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::table::restrictions::DenialScope;

/// The annotation with which the owner of an Ingress agrees that Viaduct serves the Ingress without
/// enforcing its access restrictions. The value is either `true`, or a list of the annotations that
/// are allowed to remain unenforced.
pub(super) const ACCEPT: &str = "viaduct/accept-unenforced";

/// The annotation with which the owner of a host shares it. The value is a list of namespaces, or
/// `*`.
pub(super) const SHARE: &str = "viaduct/share-hosts";

/// The annotation prefixes that belong to ingress controllers. A prefix that contains `ingress` is
/// also treated as belonging to a controller, even if the prefix is not listed here.
const CONTROLLERS: &[&str] = &[
    "haproxy.com",
    "haproxy.org",
    "haproxy.router.openshift.io",
    "k8s.apisix.apache.org",
    "konghq.com",
    "nginx.com",
    "nginx.org",
    "projectcontour.io",
    "traefik.io",
    "zalando.org",
];

/// Annotation names that are recognized under any prefix, because ingress-nginx's prefix is
/// configurable.
const UNDER_ANY_PREFIX: &[&str] = &[
    "allowlist-source-range",
    "auth-tls-secret",
    "auth-tls-verify-client",
    "auth-type",
    "auth-url",
    "configuration-snippet",
    "denylist-source-range",
    "force-ssl-redirect",
    "server-snippet",
    "whitelist-source-range",
];

/// Keywords that identify access restrictions. An annotation counts as an access restriction if its
/// name contains one of these keywords. The keywords also match annotations that embed
/// configuration, because that configuration could restrict access.
const ACCESS: &[&str] = &[
    "acl",
    "allowed-hosts",
    "app-protect",
    "auth",
    "blacklist",
    "blocklist",
    "client-ca",
    "config",
    "cr-backend",
    "deny-list",
    "denylist",
    "jwt",
    "middleware",
    "middlewares",
    "modsecurity",
    "oauth",
    "oidc",
    "owasp",
    "passthrough",
    "plugins",
    "policies",
    "security-groups",
    "skipper-filter",
    "snippet",
    "snippets",
    "tls-options",
    "waf",
    "wafv2",
];

/// Keywords in the names of annotations that list the allowed client addresses.
const ALLOWLISTS: &[&str] = &["allow-list", "allowlist", "inbound-cidrs", "whitelist"];

/// Keywords in the names of annotations that forbid plain HTTP.
const HTTPS_ONLY: &[&str] = &[
    "force-https",
    "http-to-https",
    "redirect-entry-point",
    "redirect-to-https",
    "router-tls",
    "ssl-redirect",
    "ssl-temporary-redirect",
];

/// Keywords in the names of annotations that look like access restrictions but do not restrict
/// access. Such annotations set rate limits, exemptions from rate limits, or parameters of other
/// annotations.
const HARMLESS: &[&str] = &[
    "allowlist-source-header",
    "auth-realm",
    "limit",
    "modsecurity-transaction-id",
    "ssl-redirect-code",
    "ssl-redirect-port",
    "x-forwarded-for",
];

/// The effect that an annotation has on how Viaduct serves the Ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnnotationMeaning {
    /// The annotation is not meant for an ingress controller, or it requests behaviour that Viaduct
    /// already has.
    Irrelevant,
    /// The annotation asks for an unsupported feature that does not restrict access.
    Ignored,
    /// The annotation restricts access. The value specifies which requests must therefore be
    /// denied.
    Restricts(DenialScope),
}

/// Classifies the annotation `key`. `all` holds all annotations of the Ingress.
pub(super) fn classify(key: &str, all: &BTreeMap<String, String>) -> AnnotationMeaning {
    let value = all.get(key).map_or("", |it| it.trim()).to_ascii_lowercase();
    let lowercase = key.to_ascii_lowercase();
    let (prefix, name) = lowercase
        .split_once('/')
        .unwrap_or(("", lowercase.as_str()));
    let is_controller = prefix.contains("ingress") || CONTROLLERS.contains(&prefix);
    let is_off = matches!(&*value, "" | "false" | "off" | "disabled");
    let unless_off = |scope| {
        if is_off {
            AnnotationMeaning::Irrelevant
        } else {
            AnnotationMeaning::Restricts(scope)
        }
    };
    let words = format!("-{}-", name.replace(['.', '_'], "-"));
    let has = |list: &[&str]| list.iter().any(|it| words.contains(&format!("-{it}-")));
    let verifies_clients = || {
        all.get(&format!("{prefix}/auth-tls-verify-client"))
            .is_none_or(|it| it != "off")
    };
    match (prefix, name) {
        ("viaduct", _) if key != ACCEPT && key != SHARE => AnnotationMeaning::Ignored,
        ("kubernetes.io", "ingress.allow-http") if value != "true" => {
            AnnotationMeaning::Restricts(DenialScope::PlainHttp)
        }
        _ if !is_controller && !UNDER_ANY_PREFIX.contains(&name) => AnnotationMeaning::Irrelevant,
        ("nginx.ingress.kubernetes.io" | "ingress.kubernetes.io", _) if is_tuning(name, &value) => {
            AnnotationMeaning::Irrelevant
        }
        _ if has(HARMLESS) => AnnotationMeaning::Ignored,
        // Viaduct redirects a TLS host regardless.
        (_, "ssl-redirect") if is_off => AnnotationMeaning::Ignored,
        // These two redirect only hosts that have TLS.
        ("nginx.ingress.kubernetes.io" | "haproxy-ingress.github.io", "ssl-redirect") => {
            AnnotationMeaning::Restricts(DenialScope::PlainHttpToTlsHosts)
        }
        (_, "router.entrypoints" | "frontend-entry-points" | "protocols") => entry_points(&value),
        (_, "auth-type") if value == "none" => AnnotationMeaning::Irrelevant,
        (_, "auth-tls-match-cn") => unless_off(DenialScope::All),
        _ if name.starts_with("auth-tls-") && !verifies_clients() => AnnotationMeaning::Irrelevant,
        _ if has(ALLOWLISTS) => allowlist(&value),
        _ if has(ACCESS) => unless_off(DenialScope::All),
        _ if has(HTTPS_ONLY) => unless_off(DenialScope::PlainHttp),
        _ => AnnotationMeaning::Ignored,
    }
}

/// Returns whether an annotation only tunes nginx, or asks for the behaviour that Viaduct has.
fn is_tuning(name: &str, value: &str) -> bool {
    match name {
        "client-body-buffer-size"
        | "enable-rewrite-log"
        | "http2-push-preload"
        | "proxy-buffer-size"
        | "proxy-buffering"
        | "proxy-buffers-number"
        | "proxy-busy-buffers-size"
        | "proxy-max-temp-file-size" => true,
        "connection-proxy-header" => value == "keep-alive",
        "enable-access-log" | "preserve-trailing-slash" => value == "true",
        "enable-opentelemetry" | "from-to-www-redirect" | "service-upstream" => value == "false",
        "proxy-http-version" => value == "1.1",
        "proxy-next-upstream-timeout" => value == "0",
        "proxy-redirect-from" | "proxy-redirect-to" => value == "off",
        _ => false,
    }
}

/// Classifies an annotation whose value is a list of allowed source ranges. An empty or malformed
/// list causes all requests to be denied.
fn allowlist(value: &str) -> AnnotationMeaning {
    let ranges = items(value).filter(|it| it.parse::<IpAddr>().is_err());
    let ranges: Result<Vec<IpNet>, _> = ranges.map(str::parse).collect();
    let ranges = ranges.unwrap_or_default();
    let allows_all = |is_ipv4: bool| {
        let mut all = ranges.iter();
        all.any(|it| it.prefix_len() == 0 && it.addr().is_ipv4() == is_ipv4)
    };
    match (allows_all(true), allows_all(false)) {
        (true, true) => AnnotationMeaning::Irrelevant,
        (true, false) => AnnotationMeaning::Restricts(DenialScope::Ipv6),
        (false, _) => AnnotationMeaning::Restricts(DenialScope::All),
    }
}

/// Classifies an annotation that lists Traefik entry points or Kong protocols. If none of the
/// listed names is recognized, all requests are denied, because an unrecognized name might stand
/// for a private port.
fn entry_points(value: &str) -> AnnotationMeaning {
    let has = |names: [&str; 3]| items(value).any(|it| names.contains(&it));
    if value.is_empty() || has(["web", "http", "grpc"]) {
        AnnotationMeaning::Irrelevant
    } else if has(["websecure", "https", "grpcs"]) {
        AnnotationMeaning::Restricts(DenialScope::PlainHttp)
    } else {
        AnnotationMeaning::Restricts(DenialScope::All)
    }
}

/// Splits a list at commas and white space.
pub(super) fn items(value: &str) -> impl Iterator<Item = &str> {
    let items = value.split(|it: char| it == ',' || it.is_whitespace());
    items.filter(|it| !it.is_empty())
}

/// Returns the items of the [`ACCEPT`] annotation.
pub(super) fn accepted(all: &BTreeMap<String, String>) -> BTreeSet<&str> {
    items(all.get(ACCEPT).map_or("", String::as_str)).collect()
}

/// Returns whether the Ingress's owner has agreed that the annotation `key` is not enforced.
pub(super) fn is_accepted(key: &str, accepted: &BTreeSet<&str>) -> bool {
    let names = ["true", key, without_prefix(key)];
    names.into_iter().any(|it| accepted.contains(it))
}

fn without_prefix(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or(key)
}

/// Returns whether the annotation `key` affects a whole host. Other ingress controllers apply such
/// an annotation to every Ingress that has the same host.
pub(super) fn is_host_wide(key: &str) -> bool {
    let starts = ["auth-tls-", "server-snippet", "router.tls.options"];
    starts.iter().any(|it| without_prefix(key).starts_with(it))
}

/// Returns whether ingress-nginx would treat every path as a regular expression, given the Ingress
/// annotations in `all`.
pub(super) fn uses_regex(all: &BTreeMap<String, String>) -> bool {
    all.iter().any(|(key, value)| match without_prefix(key) {
        "use-regex" => value != "false",
        name => name == "rewrite-target",
    })
}

/// Returns whether these annotations mark an Ingress as an ingress-nginx canary. In ingress-nginx,
/// a canary inherits the access restrictions of the main Ingress, so the canary must not take over
/// the main Ingress's paths.
pub(super) fn is_canary(all: &BTreeMap<String, String>) -> bool {
    let mut all = all.iter();
    all.any(|(key, value)| key.ends_with("/canary") && value.eq_ignore_ascii_case("true"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that the first annotation of each case has the meaning `expected`. A case is a list
    /// of `KEY=VALUE` annotations separated by `;`.
    fn assert_all(expected: AnnotationMeaning, cases: &[&str]) {
        for case in cases {
            let case = case
                .replace("NGINX", "nginx.ingress.kubernetes.io")
                .replace("TRAEFIK", "traefik.ingress.kubernetes.io");
            let pairs = case.split(';').filter_map(|it| it.split_once('='));
            let pairs: Vec<_> = pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
            let all = pairs.iter().cloned().collect();
            assert_eq!(classify(&pairs[0].0, &all), expected, "{case}");
        }
    }

    #[test]
    fn access_annotations_deny_every_request() {
        let cases = [
            "NGINX/auth-type=basic",
            "NGINX/auth-url=http://login/",
            "NGINX/Auth-URL=http://login/",
            "NGINX/auth-tls-secret=shop/ca",
            "NGINX/auth-tls-verify-client=optional",
            "NGINX/auth-tls-match-cn=CN;NGINX/auth-tls-verify-client=off",
            "NGINX/enable-global-auth=true",
            "NGINX/whitelist-source-range=10.0.0.0/8",
            "NGINX/allowlist-source-range=::/0",
            "NGINX/allowlist-source-range=",
            "NGINX/allowlist-source-range=0.0.0.0/0,::/0,typo",
            "NGINX/denylist-source-range=0.0.0.0/0,::/0",
            "NGINX/server-snippet=deny all",
            "NGINX/stream-snippet=deny all",
            "NGINX/enable-modsecurity=true",
            "NGINX/enable-owasp-core-rules=true",
            "NGINX/ssl-passthrough=true",
            "ingress.kubernetes.io/auth-secret=users",
            "custom.example/auth-url=http://login/",
            "nginx.org/basic-auth-secret=users",
            "nginx.org/location-snippets=deny all",
            "TRAEFIK/router.middlewares=shop-login@kubernetescrd",
            "TRAEFIK/router.tls.options=shop-mtls@kubernetescrd",
            "TRAEFIK/router.entrypoints=internal",
            "haproxy.org/allow-list=10.0.0.0/8",
            "haproxy.org/deny-list=10.0.0.0/8",
            "haproxy.com/blacklist=10.0.0.0/8",
            "haproxy.org/backend-config-snippet=http-request deny",
            "haproxy-ingress.github.io/config-backend=http-request deny",
            "haproxy-ingress.github.io/oauth=oauth2_proxy",
            "haproxy-ingress.github.io/waf=modsecurity",
            "haproxy.router.openshift.io/ip_whitelist=10.0.0.0/8",
            "konghq.com/plugins=key-auth",
        ];
        assert_all(AnnotationMeaning::Restricts(DenialScope::All), &cases);
    }

    #[test]
    fn some_annotations_deny_only_some_requests() {
        let https_only = [
            "NGINX/force-ssl-redirect=true",
            "kubernetes.io/ingress.allow-http=false",
            "haproxy.org/ssl-redirect=true",
            "TRAEFIK/router.tls=true",
            "TRAEFIK/router.entrypoints=internal, websecure",
        ];
        assert_all(
            AnnotationMeaning::Restricts(DenialScope::PlainHttp),
            &https_only,
        );
        let with_tls = ["NGINX/ssl-redirect=true"];
        assert_all(
            AnnotationMeaning::Restricts(DenialScope::PlainHttpToTlsHosts),
            &with_tls,
        );
        let ipv4_only = ["NGINX/whitelist-source-range=0.0.0.0/0"];
        assert_all(AnnotationMeaning::Restricts(DenialScope::Ipv6), &ipv4_only);
    }

    #[test]
    fn other_features_are_ignored() {
        let cases = [
            "NGINX/rewrite-target=/",
            "NGINX/limit-rps=5",
            "NGINX/limit-whitelist=10.0.0.0/8",
            "NGINX/satisfy=any",
            "NGINX/ssl-redirect=false",
            "NGINX/cors-allow-origin=https://a.example",
            "TRAEFIK/router.priority=1",
            "haproxy.org/rate-limit-whitelist=10.0.0.0/8",
            "haproxy.org/ssl-redirect-code=301",
            "viaduct/accept-unenforcd=true",
        ];
        assert_all(AnnotationMeaning::Ignored, &cases);
    }

    #[test]
    fn annotations_without_an_effect_are_irrelevant() {
        let cases = [
            "NGINX/whitelist-source-range=0.0.0.0/0,::/0",
            "haproxy.org/allow-list= ::/0, 10.0.0.0/8, 0.0.0.0/0",
            "NGINX/allowlist-source-range=0.0.0.0/0,::/0,10.0.0.1",
            "alb.ingress.kubernetes.io/auth-type=none",
            "NGINX/denylist-source-range=",
            "NGINX/configuration-snippet= ",
            "NGINX/enable-global-auth=false",
            "NGINX/force-ssl-redirect=False",
            "NGINX/auth-tls-secret=shop/ca;NGINX/auth-tls-verify-client=off",
            "TRAEFIK/router.entrypoints=web,websecure",
            "kubernetes.io/ingress.allow-http=true",
            "cert-manager.io/cluster-issuer=acme",
            "checksum/config=1",
            "viaduct/accept-unenforced=true",
        ];
        assert_all(AnnotationMeaning::Irrelevant, &cases);
    }
}
