//! Parses TLS Secrets, and the names and the validity period of their certificates.

use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use viaduct_model::Certificate;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
use x509_parser::public_key::PublicKey;

/// A parsed server certificate with its signing key. `Debug` omits the key.
#[derive(Clone)]
pub(crate) struct ServerCertificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// The names and validity period of the chain's first certificate, or `None` if that
    /// certificate cannot be parsed.
    pub(crate) leaf: Option<Arc<LeafCertificate>>,
}

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certified")
    }
}

/// The command that makes a certificate which rustls can both serve and verify.
pub(crate) const OPENSSL: &str = "openssl req -x509 -newkey rsa:2048 -nodes -days 365 \
    -subj /CN=HOST -addext subjectAltName=DNS:HOST -addext basicConstraints=CA:FALSE \
    -keyout tls.key -out tls.crt";

/// Parses a certificate chain and its private key, and checks that they match.
pub(crate) fn parse_secret(secret: &Certificate) -> Result<ServerCertificate, String> {
    let chain = CertificateDer::pem_slice_iter(&secret.chain).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| format!("its certificate cannot be read: {error}"))?;
    if chain.is_empty() {
        return Err("it has no certificate (tls.crt)".to_owned());
    }
    let key = PrivateKeyDer::from_pem_slice(&secret.key);
    let key = key.map_err(|error| format!("its key cannot be read: {error}"))?;
    let parsed = X509Certificate::from_der(&chain[0]);
    let (_, first) = parsed.map_err(|error| format!("its certificate cannot be read: {error}"))?;
    let key = any_supported_type(&key).map_err(|_| unusable_key(&first))?;
    // rustls's own comparison rejects X.509 v1.
    if (key.public_key()).is_some_and(|it| it.as_ref() != first.public_key().raw) {
        return Err("its key does not match its certificate".to_owned());
    }
    Ok(ServerCertificate {
        leaf: LeafCertificate::parse(&chain[0]).map(Arc::new),
        key: Arc::new(CertifiedKey::new(chain, key)),
    })
}

fn unusable_key(certificate: &X509Certificate<'_>) -> String {
    /// The length of an uncompressed point on P-521.
    const P521_POINT: usize = 133;
    let kind = match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => format!("RSA with {} bits", key.key_size()),
        Ok(PublicKey::EC(point)) if point.data().len() == P521_POINT => "P-521".to_owned(),
        _ => "damaged, or of another type".to_owned(),
    };
    format!(
        "its key ({kind}) is unusable: the proxy supports RSA with 2048, 3072 or 4096 bits, \
         P-256, P-384 and Ed25519, as from `{OPENSSL}`"
    )
}

/// The fields of an end-entity certificate that clients verify.
#[derive(Debug)]
pub(crate) struct LeafCertificate {
    /// The DNS names of `subjectAltName`. Clients ignore the common name.
    names: Vec<String>,
    not_before: Timestamp,
    not_after: Timestamp,
}

impl LeafCertificate {
    /// Parses a certificate in DER.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let extension = certificate.subject_alternative_name().ok()?;
        let names = extension.iter().flat_map(|it| &it.value.general_names);
        let names = names.filter_map(|it| match it {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let validity = certificate.validity();
        // The year 9999, which means "never", ends after the last `Timestamp`.
        let time = |second: i64| Timestamp::from_second(second).unwrap_or(Timestamp::MAX);
        Some(Self {
            names: names.collect(),
            not_before: time(validity.not_before.timestamp()),
            not_after: time(validity.not_after.timestamp()),
        })
    }

    /// Returns whether the certificate is valid for `host`. `host` can itself be a wildcard name.
    pub(crate) fn covers(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        let wildcard = host
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        self.names.contains(&host) || wildcard.is_some_and(|it| self.names.contains(&it))
    }

    /// Checks the certificate's validity period at the time `now`. The first return value is the
    /// reason why the certificate is not valid, or `None` if it is valid. The second is the next
    /// time at which the certificate becomes valid or expires, if there is such a time.
    pub(crate) fn validity(&self, now: Timestamp) -> (Option<String>, Option<Timestamp>) {
        let (from, until) = (self.not_before, self.not_after);
        if now > until {
            (Some(format!("the certificate expired at {until}")), None)
        } else if now < from {
            let fault = format!("the certificate is not valid before {from}");
            (Some(fault), Some(from))
        } else {
            (None, Some(until))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    fn leaf() -> LeafCertificate {
        LeafCertificate {
            names: vec!["a.example".to_owned(), "*.b.example".to_owned()],
            not_before: at(10),
            not_after: at(20),
        }
    }

    #[test]
    fn a_wildcard_covers_one_label() {
        for host in ["A.example", "x.b.example", "*.b.example"] {
            assert!(leaf().covers(host), "{host}");
        }
        for host in ["x.a.example", "b.example", "x.y.b.example", "*.example"] {
            assert!(!leaf().covers(host), "{host}");
        }
    }

    #[test]
    fn validity_changes_at_both_ends_of_the_period() {
        for (now, is_valid, next) in [
            (9, false, Some(10)),
            (15, true, Some(20)),
            (21, false, None),
        ] {
            let (fault, changes) = leaf().validity(at(now));
            assert_eq!(
                (fault.is_none(), changes),
                (is_valid, next.map(at)),
                "{now}"
            );
        }
    }
}
