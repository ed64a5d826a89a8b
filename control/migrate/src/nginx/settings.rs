//! Classifies the ConfigMap keys and arguments of ingress-nginx 1.15. A setting is translated, is
//! listed here as harmless, or is reported.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use viaduct_api::finding::{Finding, Verdict};

use super::controller::Controller;
use crate::verdicts::{finding, lists};

/// Computes a key of `[ingress]`. Returns `None` if the settings' values have no equivalent.
type Translate = fn(&Controller) -> Option<Value>;

/// The keys of `[ingress]`, each with the settings that it replaces.
pub(super) const TRANSLATED: [(&str, &str, Translate); 16] = [
    ("access_log", "disable-access-log", |it| {
        Some(json!(!it.flag("disable-access-log")?))
    }),
    (
        "backend_timeout_s",
        "proxy-read-timeout proxy-send-timeout",
        |it| it.longer("proxy-read-timeout", "proxy-send-timeout"),
    ),
    (
        "client_timeout_s",
        "client-header-timeout client-body-timeout",
        |it| it.longer("client-header-timeout", "client-body-timeout"),
    ),
    ("connect_timeout_s", "proxy-connect-timeout", |it| {
        Some(it.number("proxy-connect-timeout")?.into())
    }),
    ("default_certificate", "--default-ssl-certificate", |it| {
        let name = it.get("--default-ssl-certificate");
        (!name.contains('$')).then(|| name.into())
    }),
    ("full_forwarded_for", "compute-full-forwarded-for", |it| {
        Some((it.flag("compute-full-forwarded-for")? && it.flag("use-forwarded-headers")?).into())
    }),
    (
        "hsts",
        "hsts hsts-max-age hsts-include-subdomains hsts-preload",
        Controller::hsts,
    ),
    ("max_body_bytes", "proxy-body-size", Controller::body_size),
    (
        "old_annotation_prefix",
        "--annotations-prefix",
        |it| match it.get("--annotations-prefix") {
            "ingress.kubernetes.io" => Some(true.into()),
            "nginx.ingress.kubernetes.io" => Some(false.into()),
            _ => None,
        },
    ),
    ("proxy_protocol", "use-proxy-protocol", |it| {
        Some(json!(it.proxies(it.flag("use-proxy-protocol")?)?))
    }),
    ("redirect", "ssl-redirect", |it| {
        Some(it.flag("ssl-redirect")?.into())
    }),
    (
        "request_buffering",
        "proxy-request-buffering",
        |it| match it.get("proxy-request-buffering") {
            "on" => Some(true.into()),
            "off" => Some(false.into()),
            _ => None,
        },
    ),
    ("request_id", "generate-request-id", |it| {
        Some(it.flag("generate-request-id")?.into())
    }),
    (
        "retries",
        "proxy-next-upstream proxy-next-upstream-tries",
        |it| match it.get("proxy-next-upstream") {
            "off" => Some(0.into()),
            "error timeout" => Some(
                it.number("proxy-next-upstream-tries")?
                    .checked_sub(1)?
                    .into(),
            ),
            _ => None,
        },
    ),
    (
        "trusted_proxies",
        "use-forwarded-headers enable-real-ip",
        Controller::trusted_proxies,
    ),
    (
        "underscores_in_headers",
        "enable-underscores-in-headers",
        |it| Some(it.flag("enable-underscores-in-headers")?.into()),
    ),
];

/// The defaults that a translation needs, or that Viaduct shares, apart from those in [`OFF`].
const DEFAULTS: &str = "client-body-timeout=60,client-header-timeout=60,\
    forwarded-for-header=X-Forwarded-For,hsts=true,hsts-include-subdomains=true,\
    hsts-max-age=31536000,http-redirect-code=308,limit-conn-status-code=503,limit-rate=0,\
    limit-req-status-code=503,proxy-buffering=off,proxy-cookie-domain=off,proxy-cookie-path=off,\
    proxy-http-version=1.1,proxy-next-upstream=error timeout,proxy-next-upstream-tries=3,\
    proxy-read-timeout=60,proxy-real-ip-cidr=0.0.0.0/0,proxy-redirect-from=off,\
    proxy-send-timeout=60,use-http2=true";

/// The switches that are off by default, as in Viaduct.
const OFF: &str = "allow-cross-namespace-resources disable-ipv6 enable-brotli enable-modsecurity \
    enable-ocsp enable-opentelemetry enable-owasp-modsecurity-crs enable-real-ip enable-syslog \
    force-ssl-redirect hsts-preload retry-non-idempotent server-tokens service-upstream \
    ssl-early-data use-forwarded-headers use-geoip2 use-gzip use-proxy-protocol \
    --disable-catch-all --enable-metrics --enable-ssl-chain-completion \
    --watch-ingress-without-class";

/// The settings that only tune or operate nginx, or whose effect another finding covers.
const HARMLESS: &str = "allow-snippet-annotations client-body-buffer-size \
    client-header-buffer-size enable-aio-write enable-multi-accept enable-serial-reloads \
    error-log-level keep-alive-requests lua-shared-dicts map-hash-bucket-size \
    max-worker-connections max-worker-open-files proxy-buffer-size proxy-buffers-number \
    proxy-busy-buffers-size proxy-headers-hash-bucket-size proxy-headers-hash-max-size \
    proxy-real-ip-cidr reuse-port server-name-hash-bucket-size server-name-hash-max-size \
    ssl-buffer-size ssl-session-cache-size strict-validate-path-type variables-hash-bucket-size \
    variables-hash-max-size worker-cpu-affinity worker-processes \
    --controller-class --disable-leader-election --disable-svc-external-name --election-id \
    --election-ttl --enable-annotation-validation --enable-ssl-passthrough --healthz-port \
    --http-port --https-port --ingress-class --ingress-class-by-name --profiling \
    --publish-service --sync-period --v --validating-webhook --validating-webhook-certificate \
    --validating-webhook-key";

/// Parts of the names of settings that restrict access, or that embed configuration that can, each
/// with the fix.
const PROTECTIONS: [(&str, &str); 2] = [
    (
        "list-source-range block-cidrs force-ssl-redirect global-auth-url",
        "add the matching annotation to each Ingress: docs/ingress-nginx.md",
    ),
    (
        "block- -snippet enable-modsecurity enable-owasp",
        "enforce the restriction in the backends",
    ),
];

/// Parts of the names of other settings, each with the effect and the fix.
const ADVICE: [(&str, &str, &str); 8] = [
    (
        "plugins",
        "no plugin runs, even one that restricts access",
        "move the plugins' work to the backends",
    ),
    (
        "bind-address",
        "the proxy listens on all of its addresses",
        "restrict the Service viaduct-ingress instead",
    ),
    (
        "--annotations-prefix",
        "annotations with this prefix are ignored, or make their Ingress return 503",
        "rename the annotations to nginx.ingress.kubernetes.io/",
    ),
    (
        "use-forwarded-headers enable-real-ip",
        "backends and allowlists see the address of an untrusted proxy, not its client's",
        "list only your proxies in `trusted_proxies` in [ingress]",
    ),
    (
        "ssl-protocols ssl-ciphers ssl-ecdh-curve",
        "Viaduct offers TLS 1.2 and 1.3, with forward secrecy and AEAD ciphers only",
        "check that this suits your clients and your rules",
    ),
    (
        "add-headers hide-headers proxy-set-headers",
        "no header is changed, including security headers",
        "change the headers in a configuration-snippet of each Ingress",
    ),
    (
        "--watch-namespace",
        "Viaduct serves its class in all namespaces by default",
        "set the chart value `ingress.namespaces`",
    ),
    (
        "--default-backend-service",
        "requests that match no rule get 404",
        "create an Ingress with only a defaultBackend",
    ),
];

fn default(key: &str) -> Option<&'static str> {
    let mut all = DEFAULTS.split(',');
    let found = all.find_map(|it| it.strip_prefix(key)?.strip_prefix('='));
    found.or(lists(OFF, key).then_some("false"))
}

/// Returns the path by which a finding names a setting.
pub(super) fn field(key: &str) -> String {
    let parent = if key.starts_with("--") { "" } else { "data." };
    format!("{parent}{key}")
}

/// Returns the finding about a setting that is not translated. It omits the value, which may be
/// a secret.
pub(super) fn untranslated(key: &str, value: &str) -> Option<Finding> {
    let is_same_tls =
        key == "ssl-protocols" && matches!(value, "TLSv1.2 TLSv1.3" | "TLSv1.3 TLSv1.2");
    if is_same_tls
        || lists(HARMLESS, key)
        || default(key).is_some_and(|it| it.eq_ignore_ascii_case(value))
    {
        return None;
    }
    let names = |parts: &str| parts.split(' ').any(|it| key.contains(it));
    let is_on = !matches!(value, "" | "false");
    let (verdict, effect, fix) =
        if let Some((_, fix)) = PROTECTIONS.iter().find(|it| is_on && names(it.0)) {
            (
                Verdict::Refused,
                "it can restrict access, and every Ingress is served without it",
                *fix,
            )
        } else if let Some((_, effect, fix)) = ADVICE.iter().find(|it| names(it.0)) {
            (Verdict::Differs, *effect, *fix)
        } else {
            (
                Verdict::Differs,
                "it is ignored",
                "compare it with docs/ingress-nginx.md",
            )
        };
    let cause = match TRANSLATED.iter().find(|it| lists(it.1, key)) {
        Some((own, ..)) => format!("the value cannot be translated into `{own}` in [ingress]"),
        None => super::NOT_READ.to_owned(),
    };
    Some(finding(verdict, [&field(key), &cause, effect, fix]))
}

impl Controller {
    fn get(&self, key: &str) -> &str {
        let given = self.settings.get(key).map(|it| &*it.1);
        given.or(default(key)).unwrap_or_default()
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        match &*self.get(key).to_ascii_lowercase() {
            "true" | "t" | "1" => Some(true),
            "false" | "f" | "0" | "" => Some(false),
            _ => None,
        }
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.get(key).parse().ok()
    }

    fn longer(&self, one: &str, other: &str) -> Option<Value> {
        Some(self.number(one)?.max(self.number(other)?).into())
    }

    fn body_size(&self) -> Option<Value> {
        let size = self.get("proxy-body-size").to_ascii_lowercase();
        let mut units = [("k", 10), ("m", 20), ("g", 30), ("", 0)].into_iter();
        let (digits, shift) =
            units.find_map(|(unit, shift)| Some((size.strip_suffix(unit)?, shift)))?;
        Some(digits.parse::<u64>().ok()?.checked_mul(1 << shift)?.into())
    }

    fn hsts(&self) -> Option<Value> {
        if !self.flag("hsts")? {
            return Some("".into());
        }
        let age = format!("max-age={}", self.number("hsts-max-age")?);
        let mut parts = vec![&*age];
        parts.extend(
            self.flag("hsts-include-subdomains")?
                .then_some("includeSubDomains"),
        );
        parts.extend(self.flag("hsts-preload")?.then_some("preload"));
        Some(parts.join("; ").into())
    }

    /// Returns the prefixes of the load balancers, or none unless `is_used`.
    fn proxies(&self, is_used: bool) -> Option<Vec<IpNet>> {
        let all = self.get("proxy-real-ip-cidr").split(',').map(str::trim);
        let all = all.filter(|it| is_used && !it.is_empty());
        all.map(|it| {
            let host = it.parse::<IpAddr>().map(IpNet::from);
            Some(host.or_else(|_| it.parse::<IpNet>()).ok()?.trunc())
        })
        .collect()
    }

    /// Refuses to trust every address, as ingress-nginx does by default. Any client could then
    /// spoof its address, and the headers that hold identities and client certificates.
    fn trusted_proxies(&self) -> Option<Value> {
        let reads_header = self.flag("enable-real-ip")? && !self.flag("use-proxy-protocol")?;
        let all = self.proxies(reads_header || self.flag("use-forwarded-headers")?)?;
        all.iter().all(|it| it.prefix_len() > 0).then(|| json!(all))
    }
}
