//! Decides which HTTP clients may learn the names of pods, namespaces, Services and policies.
//!
//! Every pod and every host on the underlay can reach the metrics and health ports. A client gets
//! names only if it is root or this process's user on loopback, or sends the operator's bearer
//! token (RFC 6750). Another client without a token is anonymous. A wrong token gets status 401 for
//! the metrics, so that the scraper reports it. So does one that crosses the network without TLS,
//! if the port has a certificate.

use std::io;
use std::path::Path;

use hyper::header::{AUTHORIZATION, FORWARDED, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use ring::hmac;
use rustix::process::getuid;
use viaduct_config::MetricsConfig;

use crate::http::{Connection, text_response};
use crate::socket_owner::tcp_client_uid;
use crate::tls;

/// The token file without `metrics.token_file`. The DaemonSets mount a Secret there.
const DEFAULT_TOKEN_FILE: &str = "/etc/viaduct-metrics/token";
/// The length below which a token could be guessed.
const MIN_TOKEN_LENGTH: usize = 16;

/// A client's access level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Everything.
    Full,
    /// Nothing that names a tenant's object.
    Anonymous,
}

impl Access {
    /// Grants full access to a process of root or of this user on this host, unless it is a proxy
    /// for another client.
    pub fn by_address<B>(request: &Request<B>) -> Self {
        let connection = request.extensions().get::<Connection>();
        let local = connection.filter(|it| it.is_loopback());
        let uid = local.and_then(|it| tcp_client_uid(it.client, it.server).ok());
        let is_trusted = uid.is_some_and(|it| it == 0 || it == getuid().as_raw());
        let headers = request.headers();
        let is_proxied = headers.contains_key(FORWARDED) || headers.contains_key("x-forwarded-for");
        if is_trusted && !is_proxied {
            Self::Full
        } else {
            Self::Anonymous
        }
    }

    /// Also grants full access to a client with the token. The file is read for each request, so a
    /// new token needs no restart. Returns `None` if another client sends a wrong token.
    pub fn by_address_or_token<B>(request: &Request<B>, config: &MetricsConfig) -> Option<Self> {
        let access = Self::by_address(request);
        let Some(given) = bearer_token(request).filter(|_| access == Self::Anonymous) else {
            return Some(access);
        };
        let connection = request.extensions().get::<Connection>()?;
        let is_private = connection.is_tls || connection.is_loopback();
        if !is_private && certificate_directory(config).is_some_and(tls::has_certificate) {
            return None;
        }
        let token = read_token(config).ok().flatten()?;
        equal_in_constant_time(&token, given).then_some(Self::Full)
    }
}

/// Returns the response to a wrong token (RFC 6750, section 3.1).
pub fn wrong_token() -> Response<String> {
    let text = "wrong bearer token, or no TLS: send the metrics token, over HTTPS if it has a \
                certificate, or none for the series without names\n";
    let mut response = text_response(StatusCode::UNAUTHORIZED, "text/plain", text.to_owned());
    let challenge = HeaderValue::from_static("Bearer error=\"invalid_token\"");
    response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    response
}

/// Returns the reason why no token is accepted, if the operator has provided one.
pub fn token_problem(config: &MetricsConfig) -> Option<String> {
    read_token(config).err().or_else(|| {
        let directory = certificate_directory(config).filter(|it| tls::has_certificate(it))?;
        let (error, shown) = (tls::acceptor(directory).err()?, directory.display());
        Some(format!(
            "cannot use the metrics certificate in {shown}, so only this host gets names: {error:#}"
        ))
    })
}

/// Returns the directory of the token, which may also have a certificate.
pub fn certificate_directory(config: &MetricsConfig) -> Option<&Path> {
    token_path(config).parent()
}

fn token_path(config: &MetricsConfig) -> &Path {
    (config.token_file.as_deref()).unwrap_or(Path::new(DEFAULT_TOKEN_FILE))
}

fn read_token(config: &MetricsConfig) -> Result<Option<String>, String> {
    let path = token_path(config);
    let why = match tls::read_text(path) {
        Ok(text) if !text.trim().bytes().all(|it| matches!(it, b' '..=b'~')) => {
            "it is not one line of ASCII".to_owned()
        }
        Ok(text) if text.trim().len() >= MIN_TOKEN_LENGTH => {
            return Ok(Some(text.trim().to_owned()));
        }
        Ok(_) => format!("it has fewer than {MIN_TOKEN_LENGTH} characters"),
        Err(error) if error.kind() == io::ErrorKind::NotFound && config.token_file.is_none() => {
            return Ok(None);
        }
        Err(error) => error.to_string(),
    };
    Err(format!(
        "cannot use the metrics token in {}, so only root on this host gets names: {why}",
        path.display()
    ))
}

fn bearer_token<B>(request: &Request<B>) -> Option<&str> {
    let value = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Compares two secrets through their HMACs, for which ring has a constant-time comparison.
fn equal_in_constant_time(secret: &str, given: &str) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &[]);
    let tag = hmac::sign(&key, secret.as_bytes());
    hmac::verify(&key, given.as_bytes(), tag.as_ref()).is_ok()
}
