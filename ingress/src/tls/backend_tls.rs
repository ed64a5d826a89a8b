//! TLS to backends, with certificates verified according to a `BackendTLSPolicy` or annotations.
//!
//! CAs come from `ConfigMap`s, or with `System` from the proxy's image. Only an unverified backend
//! can use X.509 v1, or P-521 with TLS 1.3.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use viaduct_model::Certificate;
use webpki::EndEntityCert;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::leaf::{OPENSSL, parse_secret};

/// The requirements that a backend's certificate must meet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CertificateRequirements {
    /// The hostname to send as SNI.
    pub(crate) host: String,
    /// The trusted CA certificates, or `None` for the system's trust store.
    pub(crate) authorities: Option<Vec<CertificateDer<'static>>>,
    /// The accepted subject alternative names. The certificate must have at least one of them. If
    /// the list is empty, the certificate must match `host`.
    pub(crate) names: Vec<SubjectName>,
    pub(crate) options: TlsOptions,
}

/// The options that only the `proxy-ssl-*` annotations set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TlsOptions {
    /// The Secret with the proxy's client certificate.
    pub(crate) identity: Option<Certificate>,
    pub(crate) skips_verification: bool,
    pub(crate) omits_sni: bool,
    pub(crate) needs_tls13: bool,
    /// The maximum number of intermediate certificates from the backend.
    pub(crate) depth: Option<usize>,
}

/// A subject alternative name (RFC 5280, section 4.2.1.6).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SubjectName {
    Host(String),
    Uri(String),
}

/// The TLS client configuration for the endpoints of a backend.
pub(crate) struct BackendTls {
    /// The name to send as SNI, or `None` to send none.
    name: Option<ServerName<'static>>,
    connector: TlsConnector,
    /// An ID that is unique within the process. A pooled connection is reused only with the
    /// configuration that verified it.
    pub(crate) id: u64,
    /// Whether a failed handshake has been logged.
    has_warned: AtomicBool,
}

impl fmt::Debug for BackendTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

impl BackendTls {
    /// Builds a TLS client configuration that checks a backend's certificate against the
    /// requirements in `validation`.
    ///
    /// # Errors
    /// Returns a message for the user if the hostname or the CA certificates are invalid.
    pub(crate) fn new(validation: CertificateRequirements) -> Result<Self, String> {
        let name = ServerName::try_from(validation.host.clone());
        let name = name.map_err(|_| format!("{:?} is not a valid hostname", validation.host))?;
        let options = &validation.options;
        let mut verifier = SanVerifier::accepting_all();
        if !options.skips_verification {
            let roots = trust_store(validation.authorities)?.into();
            let chain = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
            verifier.chain = Some(chain.map_err(|_| "there is no usable CA certificate")?);
            (verifier.names, verifier.depth) = (validation.names, options.depth);
        }
        let identity = options.identity.as_ref().map(parse_secret).transpose()?;
        let identity = identity.map(|it| it.key);
        Ok(Self::with_verifier(Some(name), verifier, identity, options))
    }

    /// Returns the configuration for backends without a `BackendTLSPolicy`. It accepts any
    /// certificate.
    pub(crate) fn unverified() -> &'static Self {
        static ANY: LazyLock<BackendTls> = LazyLock::new(|| BackendTls::unverified_with_sni(""));
        &ANY
    }

    /// Returns a configuration that sends `host` as SNI if it is valid, and accepts any certificate.
    pub(crate) fn unverified_with_sni(host: &str) -> Self {
        let (name, verifier) = (host.to_owned().try_into(), SanVerifier::accepting_all());
        Self::with_verifier(name.ok(), verifier, None, &TlsOptions::default())
    }

    fn with_verifier(
        name: Option<ServerName<'static>>,
        verifier: SanVerifier,
        identity: Option<Arc<CertifiedKey>>,
        options: &TlsOptions,
    ) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let versions = [&TLS13, &TLS12];
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&versions[..if options.needs_tls13 { 1 } else { 2 }])
            .expect("ring supports both versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.enable_sni = !options.omits_sni;
        if let Some(key) = identity {
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        }
        Self {
            name,
            connector: Arc::new(config).into(),
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Performs the TLS handshake with an endpoint, and offers `protocols` by ALPN.
    ///
    /// # Errors
    /// Fails if the certificate is rejected or the connection closes.
    pub(crate) async fn handshake(
        &self,
        stream: TcpStream,
        protocols: &[&[u8]],
    ) -> io::Result<TlsStream<TcpStream>> {
        let endpoint = stream.peer_addr()?;
        let name = match &self.name {
            Some(name) => name.clone(),
            // rustls needs a name, even where it verifies none. It sends no SNI for an address.
            None => endpoint.ip().into(),
        };
        let protocols = protocols.iter().map(|it| it.to_vec()).collect();
        let connector = self.connector.with_alpn(protocols);
        connector.connect(name, stream).await.inspect_err(|error| {
            if let Some(cause) = unsupported_certificate(error)
                && !self.has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(%endpoint, fix = OPENSSL, "TLS to a backend failed: {cause}");
            }
        })
    }
}

/// Explains the handshake errors that nginx would not have.
fn unsupported_certificate(error: &io::Error) -> Option<&'static str> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => {
            match other.0.downcast_ref()? {
                webpki::Error::UnsupportedCertVersion => Some("X.509 v1 cannot be verified"),
                webpki::Error::CaUsedAsEndEntity => Some("it serves a CA certificate"),
                _ => None,
            }
        }
        rustls::Error::AlertReceived(rustls::AlertDescription::HandshakeFailure) => {
            Some("it has no algorithm in common with the proxy, as with a P-521 key")
        }
        _ => None,
    }
}

/// Returns a store with these CA certificates, or with the system's.
fn trust_store(authorities: Option<Vec<CertificateDer<'static>>>) -> Result<RootCertStore, String> {
    let certificates = if let Some(all) = authorities {
        if let Some(error) = all
            .iter()
            .find_map(|it| X509Certificate::from_der(it).err())
        {
            return Err(format!("a certificate cannot be read: {error}"));
        }
        all
    } else {
        let system = rustls_native_certs::load_native_certs();
        if let Some(error) = system.errors.first().filter(|_| system.certs.is_empty()) {
            return Err(format!("cannot read the system CA certificates: {error}"));
        }
        system.certs
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

/// Returns the crypto provider for all TLS connections. A backend gets a key share for the first
/// group.
#[expect(
    deprecated,
    reason = "the other provider, which has post-quantum algorithms, needs cmake and minutes to build"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..rustls::crypto::ring::default_provider()
    })
}

/// A certificate verifier that checks the chain, then any required subject alternative names.
#[derive(Debug)]
struct SanVerifier {
    /// The verifier of the chain and the hostname, or `None` to accept any certificate.
    chain: Option<Arc<WebPkiServerVerifier>>,
    names: Vec<SubjectName>,
    depth: Option<usize>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl SanVerifier {
    /// Returns a verifier that checks nothing. A signature by an unverified key proves nothing, and
    /// checking it would reject X.509 v1 and P-521.
    fn accepting_all() -> Self {
        Self {
            chain: None,
            names: Vec::new(),
            depth: None,
            algorithms: provider().signature_verification_algorithms,
        }
    }
}

impl ServerCertVerifier for SanVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(chain) = &self.chain else {
            return Ok(ServerCertVerified::assertion());
        };
        let others = self.depth.and_then(|it| others.get(..it)).unwrap_or(others);
        let verified = chain.verify_server_cert(leaf, others, host, ocsp, now);
        if self.names.is_empty() {
            return verified;
        }
        match verified {
            // rustls checks the hostname last, so the chain is valid. Required names override the
            // hostname.
            Ok(_)
            | Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            Err(error) => return Err(error),
        }
        if has_any_name(leaf, &self.names) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.chain.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, leaf, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.chain.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut all = self.algorithms.supported_schemes();
        if self.chain.is_none() {
            all.extend([
                SignatureScheme::ECDSA_NISTP521_SHA512,
                SignatureScheme::ED448,
            ]);
        }
        all
    }
}

fn has_any_name(leaf: &CertificateDer<'_>, names: &[SubjectName]) -> bool {
    let Ok(leaf) = EndEntityCert::try_from(leaf) else {
        return false;
    };
    names.iter().any(|name| match name {
        SubjectName::Uri(uri) => leaf.valid_uri_names().any(|it| it == uri),
        SubjectName::Host(host) if host.starts_with("*.") => leaf
            .valid_dns_names()
            .any(|it| it.eq_ignore_ascii_case(host)),
        SubjectName::Host(host) => ServerName::try_from(&host[..])
            .is_ok_and(|host| leaf.verify_is_valid_for_subject_name(&host).is_ok()),
    })
}
