//! Client certificates of Ingresses and Gateways.
//!
//! Every request is checked against the current policy of its rule or port, so neither another SNI
//! nor an older connection bypasses it. For Ingresses, the handshake only proves that the client
//! has the certificate's key.

use std::fmt::Write;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderValue};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

use super::template::{Template, escape};
use crate::matching::pattern::Pattern;
use crate::tls::backend_tls::provider;

/// The headers that describe the client's certificate to the backend.
pub(crate) const HEADERS: [&str; 4] = [
    "ssl-client-verify",
    "ssl-client-subject-dn",
    "ssl-client-issuer-dn",
    "ssl-client-cert",
];

/// The headers for the backend, or the status with which the client is refused.
pub(crate) type Verification = Result<HeaderMap, u16>;

/// What a client must present to be admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// A valid certificate.
    Valid,
    /// A valid certificate, or none at all.
    ValidOrNone,
    /// Nothing. The backend is told whether there was a valid certificate.
    Nothing,
}

/// The requirements on the certificates of the clients of a host or port.
#[derive(Debug)]
pub(crate) struct ClientCertificatePolicy {
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
    pub(crate) requirement: Requirement,
    /// The maximum number of intermediate certificates from the client.
    pub(crate) depth: usize,
    /// An expression that the subject must match.
    pub(crate) subject: Option<Pattern>,
    /// Whether the backend receives the certificate itself.
    pub(crate) passes_certificate: bool,
    /// The URL to which a client without a valid certificate is redirected.
    pub(crate) error_page: Option<Template>,
}

/// Returns a verifier that trusts the CA certificates in `pem`.
pub(crate) fn verifier(pem: &[u8]) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider()).build();
    verifier.map_err(|_| "its key `ca.crt` has no usable certificate".to_owned())
}

impl ClientCertificatePolicy {
    /// Verifies a client's chain.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Verification {
        let values = match chain {
            [] if self.requirement == Requirement::Valid => return Err(400),
            [] => vec!["NONE".to_owned()],
            [leaf, rest @ ..] => {
                let rest = &rest[..rest.len().min(self.depth)];
                let verified = self
                    .verifier
                    .verify_client_cert(leaf, rest, UnixTime::now());
                let parsed = verified.ok().and(X509Certificate::from_der(leaf).ok());
                match parsed {
                    Some((_, it)) => {
                        let [subject, issuer] = [it.subject(), it.issuer()].map(format_name);
                        let pem = self.passes_certificate.then(|| escape(&to_pem(leaf)));
                        let values = ["SUCCESS".to_owned(), subject, issuer];
                        values.into_iter().chain(pem).collect()
                    }
                    None if self.requirement == Requirement::Nothing => vec!["FAILED".to_owned()],
                    None => return Err(400),
                }
            }
        };
        let subject = values.get(1).map_or("", String::as_str);
        if self
            .subject
            .as_ref()
            .is_some_and(|it| !it.is_match(subject))
        {
            return Err(403);
        }
        let mut headers = HeaderMap::new();
        for (name, value) in HEADERS.into_iter().zip(values) {
            headers.insert(name, HeaderValue::try_from(value).map_err(|_| 400_u16)?);
        }
        Ok(headers)
    }
}

fn to_pem(der: &[u8]) -> String {
    let lines = der.chunks(48).map(|it| BASE64_STANDARD.encode(it));
    let lines = lines.collect::<Vec<_>>().join("\n");
    format!("-----BEGIN CERTIFICATE-----\n{lines}\n-----END CERTIFICATE-----\n")
}

/// Formats a distinguished name as in RFC 4514: `CN=client,O=Shop`.
fn format_name(name: &X509Name<'_>) -> String {
    let parts = name.iter_rdn().map(|part| {
        let attributes = part.iter().map(|attribute| {
            let oid = attribute.attr_type();
            let short = oid2abbrev(oid, oid_registry());
            let mut text = short.map_or_else(|_| oid.to_id_string(), str::to_owned) + "=";
            for &byte in attribute.as_slice() {
                // Writing into a String does not fail.
                let _ = match byte {
                    b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => {
                        write!(text, "\\{}", char::from(byte))
                    }
                    b' '..=b'~' => text.write_char(char::from(byte)),
                    _ => write!(text, "\\{byte:02X}"),
                };
            }
            text
        });
        attributes.collect::<Vec<_>>().join("+")
    });
    let mut parts: Vec<_> = parts.collect();
    parts.reverse();
    parts.join(",")
}

/// A handshake verifier that requests a certificate, and accepts any chain or none.
#[derive(Debug)]
pub(crate) struct ProofOfKey(WebPkiSupportedAlgorithms);

impl ProofOfKey {
    pub(crate) fn new() -> Self {
        Self(provider().signature_verification_algorithms)
    }
}

impl ClientCertVerifier for ProofOfKey {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, leaf, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
