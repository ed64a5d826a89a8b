//! Parses the annotations about the request to the backend: headers, buffering, retries, error
//! pages and TLS.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use viaduct_model::{Certificate, ObjectName, ServicePortRef};

use super::access::Secrets;
use super::reader::{Outcome, Reader, number, on_or_off};
use super::snippets::{self, edit};
use crate::annotated::headers::HeaderEdits;
use crate::compile::ingresses::annotations::items;
use crate::compile::policies::BackendTlsCache;
use crate::matching::request::normalize_host;
use crate::table::action::RetryPolicy;
use crate::tls::backend_tls::{BackendTls, CertificateRequirements, TlsOptions};

/// The maximum number of retries of a request.
const MAX_RETRIES: u32 = 10;

pub(super) fn headers(reader: &mut Reader<'_>) -> HeaderEdits {
    let edits = reader.protection("configuration-snippet", snippets::for_location);
    let mut edits = edits.unwrap_or_default();
    edits.request.extend(reader.extra("upstream-vhost", |host| {
        normalize_host(host).map_err(|_| format!("{host:?} is not a host"))?;
        edit("host", host)
    }));
    let prefix = reader.extra("x-forwarded-prefix", |it| edit("x-forwarded-prefix", it));
    // ingress-nginx sends this header only together with a rewrite.
    (edits.request).extend(reader.peek("rewrite-target").and(prefix));
    edits
}

pub(super) fn buffers_requests(reader: &mut Reader<'_>) -> bool {
    const NAME: &str = "proxy-request-buffering";
    let default = reader.behavior.request_buffering;
    let own = if default || reader.peek(NAME) == Some("off") {
        reader.setting(NAME, on_or_off)
    } else {
        reader.extra(NAME, on_or_off)
    };
    own.unwrap_or(default)
}

fn status(text: &str) -> Result<u16, String> {
    let status = text.parse().ok().filter(|it| (300..600).contains(it));
    status.ok_or_else(|| format!("{text:?} is not a status from 300 to 599"))
}

pub(super) fn retry(reader: &mut Reader<'_>) -> Option<Arc<RetryPolicy>> {
    let tries = reader.extra("proxy-next-upstream-tries", number);
    // For nginx, 0 means no limit.
    let mut attempts = tries.map_or(reader.behavior.retries, |it| {
        it.wrapping_sub(1).min(MAX_RETRIES)
    });
    let codes = reader.extra("proxy-next-upstream", |list| {
        if list == "off" {
            attempts = 0;
            return Ok(Vec::new());
        }
        let usual = ["error", "timeout"];
        let others = items(list).filter(|it| !usual.contains(it));
        let codes: Option<Vec<_>> = others
            .map(|it| status(it.strip_prefix("http_")?).ok())
            .collect();
        let codes = codes.filter(|_| usual.iter().all(|it| list.contains(it)));
        codes.ok_or_else(|| "it must be `off`, or `error timeout` with any `http_*`".to_owned())
    });
    (attempts > 0).then(|| {
        Arc::new(RetryPolicy {
            codes: codes.unwrap_or_default(),
            attempts,
            backoff: Duration::ZERO,
            is_next_upstream: true,
        })
    })
}

/// Returns the Service that `default-backend` names, with its first port.
pub(super) fn default_backend(
    reader: &mut Reader<'_>,
    Secrets(cluster, namespace): Secrets<'_>,
) -> Option<(ObjectName, ServicePortRef)> {
    reader.extra("default-backend", |name| {
        let service = ObjectName {
            namespace: Arc::clone(namespace),
            name: name.into(),
        };
        let port = cluster
            .services
            .get(&service)
            .and_then(|it| it.ports.first());
        let port = port.ok_or_else(|| format!("there is no Service {name:?} with a port"))?;
        Ok((service, ServicePortRef::Number(port.port)))
    })
}

pub(super) fn error_codes(reader: &mut Reader<'_>) -> Vec<u16> {
    let parse = |list| items(list).map(status).collect();
    reader
        .extra("custom-http-errors", parse)
        .unwrap_or_default()
}

/// Returns the TLS configuration of the `proxy-ssl-*` annotations. As in ingress-nginx, the others
/// have no effect without `proxy-ssl-secret`.
pub(super) fn tls(
    reader: &mut Reader<'_>,
    secrets: Secrets<'_>,
    cache: &mut BackendTlsCache,
) -> Option<Arc<BackendTls>> {
    let name = reader.extra("proxy-ssl-name", Ok);
    let can_verify = name.and(reader.peek("proxy-ssl-secret")).is_some();
    let verifies = if matches!(reader.peek("proxy-ssl-verify"), Some("off" | "false")) {
        reader.record("proxy-ssl-verify", Outcome::Implemented);
        None
    } else {
        reader.extra_protection("proxy-ssl-verify", |text| match on_or_off(text) {
            Ok(true) if !can_verify => {
                Err("it needs proxy-ssl-secret and proxy-ssl-name".to_owned())
            }
            other => other,
        })
    };
    let depth = reader.extra_protection("proxy-ssl-verify-depth", number);
    let options = TlsOptions {
        identity: None,
        skips_verification: verifies != Some(true),
        omits_sni: reader.extra("proxy-ssl-server-name", on_or_off) != Some(true) || name.is_none(),
        needs_tls13: reader.extra_protection("proxy-ssl-protocols", needs_tls13) == Some(true),
        depth: Some(depth.unwrap_or(1).max(1) as usize),
    };
    let configure = |secret: &Certificate| {
        let authorities = CertificateDer::pem_slice_iter(&secret.authorities);
        let identity = (!secret.key.is_empty()).then(|| secret.clone());
        cache.get_or_create(CertificateRequirements {
            host: name.unwrap_or("unnamed").to_owned(),
            authorities: Some(authorities.flatten().collect()),
            names: Vec::new(),
            options: TlsOptions {
                identity,
                ..options
            },
        })
    };
    reader.extra_protection("proxy-ssl-secret", |it| secrets.read(it, configure))
}

fn needs_tls13(protocols: &str) -> Result<bool, String> {
    match ["TLSv1.2", "TLSv1.3"].map(|version| items(protocols).any(|it| it == version)) {
        [false, false] => Err("only TLSv1.2 and TLSv1.3 are supported".to_owned()),
        [has_tls12, _] => Ok(!has_tls12),
    }
}
