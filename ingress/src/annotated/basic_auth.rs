//! HTTP basic authentication (RFC 7617) against an htpasswd file.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::HeaderValue;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// The highest bcrypt cost. Each step doubles the CPU time that an anonymous client can use.
const MAX_COST: u32 = 12;
/// The maximum length of an `Authorization` header.
const MAX_CREDENTIALS: usize = 1024;

/// Limits password hashing to one CPU.
static HASHING: Semaphore = Semaphore::const_new(1);

/// The users of an Ingress. `Debug` omits them.
pub(crate) struct BasicAuth {
    /// The `WWW-Authenticate` header.
    pub(crate) challenge: HeaderValue,
    users: HashMap<Vec<u8>, User>,
}

struct User {
    hash: String,
    /// The SHA-256 digest of the password, once a client has sent it. It saves the slow hash.
    verified: OnceLock<Vec<u8>>,
}

impl fmt::Debug for BasicAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.challenge.fmt(f)
    }
}

impl BasicAuth {
    pub(crate) fn new(htpasswd: &[u8], realm: &str) -> Result<Self, String> {
        let mut users = HashMap::new();
        for (line, number) in String::from_utf8_lossy(htpasswd).lines().zip(1..) {
            if line.trim().is_empty() || line.starts_with('#') {
                continue;
            }
            let mut fields = line.trim_end().split(':');
            let entry = fields
                .next()
                .zip(fields.next().filter(|it| is_supported(it)));
            let (name, hash) = entry.ok_or_else(|| {
                format!("line {number} has no MD5, SHA-1 or bcrypt hash (cost {MAX_COST} at most)")
            })?;
            users.entry(name.into()).or_insert_with(|| User {
                hash: hash.to_owned(),
                verified: OnceLock::new(),
            });
        }
        if users.is_empty() {
            return Err("its key `auth` lists no users".to_owned());
        }
        let realm = realm.replace('\\', r"\\").replace('"', "\\\"");
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{realm}\""));
        let challenge = challenge.unwrap_or(HeaderValue::from_static("Basic realm=\"\""));
        Ok(Self { challenge, users })
    }

    /// Returns whether an `Authorization` header holds the name and the password of a user.
    pub(crate) async fn accepts(self: &Arc<Self>, header: Option<&HeaderValue>) -> bool {
        let Some((name, password)) = header.and_then(credentials) else {
            return false;
        };
        let Some(user) = self.users.get(&name) else {
            return false;
        };
        let quick = digest(&SHA256, &password);
        let is_known = || (user.verified.get()).is_some_and(|it| it.ct_eq(quick.as_ref()).into());
        if is_known() {
            return true;
        }
        let (hash, permit) = (user.hash.clone(), HASHING.acquire().await);
        // A browser sends many requests at once, and an earlier one may have been verified by now.
        if is_known() {
            return true;
        }
        let verified = spawn_blocking(move || {
            let _permit = permit;
            verify(&password, &hash)
        });
        let is_valid = verified.await.unwrap_or(false);
        if is_valid {
            user.verified.get_or_init(|| quick.as_ref().to_vec());
        }
        is_valid
    }
}

/// Returns the name and the password in an `Authorization` header.
fn credentials(header: &HeaderValue) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || header.len() > MAX_CREDENTIALS {
        return None;
    }
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let mut parts = decoded.splitn(2, |it| *it == b':');
    Some((parts.next()?.to_vec(), parts.next()?.to_vec()))
}

fn is_supported(hash: &str) -> bool {
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "apr1" | "1", salt, _] => salt.len() <= 8,
        ["", "2a" | "2b" | "2y", cost, _] => cost.parse().is_ok_and(|it: u32| it <= MAX_COST),
        _ => hash.starts_with("{SHA}"),
    }
}

fn verify(password: &[u8], hash: &str) -> bool {
    let (computed, expected) = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", id @ ("apr1" | "1"), salt, sum] => (md5_crypt(password, id, salt.as_bytes()), sum),
        ["", ..] => return bcrypt::verify(password, hash).unwrap_or(false),
        _ => {
            let sum = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password));
            (format!("{{SHA}}{sum}"), hash)
        }
    };
    computed.as_bytes().ct_eq(expected.as_bytes()).into()
}

/// Computes the checksum of MD5-crypt, which is the default of `htpasswd` with the ID `apr1`.
fn md5_crypt(password: &[u8], id: &str, salt: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    /// The bytes of the digest in the order of encoding, least significant bits first.
    const ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];
    let alternate = md5::compute([password, salt, password].concat());
    let mut input = [password, b"$", id.as_bytes(), b"$", salt].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        input.push(if length & 1 == 1 { 0 } else { password[0] });
        length >>= 1;
    }
    let mut sum = md5::compute(input).0;
    for round in 0..1000 {
        let mut parts = [&sum[..], salt, password, password];
        if round % 2 == 1 {
            parts.swap(0, 3);
        }
        for (index, period) in [(1, 3), (2, 7)] {
            if round % period == 0 {
                parts[index] = b"";
            }
        }
        sum = md5::compute(parts.concat()).0;
    }
    let bits = u128::from_le_bytes(ORDER.map(|it| sum[it]));
    let digit = |index: u32| DIGITS[usize::from((bits >> (6 * index)).to_le_bytes()[0] & 63)];
    (0..22).map(digit).map(char::from).collect()
}
