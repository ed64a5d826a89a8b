//! TLS to backends, with certificates verified according to a `BackendTLSPolicy`.

use std::collections::HashSet;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pingora_core::protocols::Digest;
use pingora_core::protocols::tls::CaType;
use pingora_core::upstreams::peer::HttpPeer;
use pingora_core::utils::tls::WrappedX509;
use pingora_core::{Error, ErrorType, Result};
use pingora_rustls::{
    ClientTlsStream, TlsConnector, hash_certificate, load_platform_certs_incl_env_into_store,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio::time::timeout;
use webpki::EndEntityCert;
use x509_parser::nom;
use x509_parser::prelude::{FromDer, X509Certificate, X509Error};

/// The timeout for the extra handshake that fetches an endpoint's certificate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of entries in the cache of verified certificates. The cache is cleared when
/// it is full, so endpoints that keep changing their certificate cause additional TLS handshakes.
const MAX_VERIFIED: usize = 1024;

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
}

/// A subject alternative name (RFC 5280, section 4.2.1.6).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SubjectName {
    Host(String),
    Uri(String),
}

/// The TLS client configuration for connecting to the endpoints that a `BackendTLSPolicy` applies
/// to.
pub(crate) struct BackendTls {
    validation: CertificateRequirements,
    /// The CA certificates in pingora's format.
    authorities: Option<Arc<CaType>>,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    /// An ID that is unique within the process.
    id: u64,
    /// The hashes of certificates that are already known to have one of the required subject
    /// alternative names.
    verified: Mutex<HashSet<Vec<u8>>>,
}

impl fmt::Debug for BackendTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.validation.host.fmt(f)
    }
}

impl BackendTls {
    /// Builds a TLS client configuration that checks a backend's certificate against the
    /// requirements in `validation`.
    ///
    /// # Errors
    /// Returns a message for the user if the hostname or the CA certificates are invalid.
    pub(crate) fn new(validation: CertificateRequirements) -> Result<Self, String> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let name = ServerName::try_from(validation.host.clone());
        let name = name.map_err(|_| format!("{:?} is not a valid hostname", validation.host))?;
        let mut roots = RootCertStore::empty();
        let authorities = if let Some(all) = &validation.authorities {
            roots.add_parsable_certificates(all.iter().cloned());
            let all = all.iter();
            let all = all.map(|it| WrappedX509::try_new(it.to_vec(), parse_certificate));
            let all: Result<Vec<_>, _> = all.collect();
            let all = all.map_err(|error| format!("a certificate cannot be read: {error}"))?;
            Some(all.into())
        } else {
            let loaded = load_platform_certs_incl_env_into_store(&mut roots);
            loaded.map_err(|error| format!("cannot read the system CA certificates: {error}"))?;
            None
        };
        Ok(Self {
            config: Arc::new(config(roots, &validation.names)?),
            authorities,
            name,
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            verified: Mutex::default(),
            validation,
        })
    }

    /// Returns the hostname to send as SNI.
    pub(crate) fn host(&self) -> &str {
        &self.validation.host
    }

    /// Configures `peer` to verify the endpoint, and to reuse only connections that were verified
    /// with this configuration.
    pub(crate) fn configure_peer(&self, peer: &mut HttpPeer) {
        peer.options.ca.clone_from(&self.authorities);
        // pingora can verify only the hostname, not other subject alternative names.
        peer.options.verify_hostname = self.validation.names.is_empty();
        // The low bits hold a client connection ID, which stays far below 2^40.
        peer.group_key |= self.id << 40;
    }

    /// Performs the TLS handshake with an endpoint.
    ///
    /// # Errors
    /// Fails if the certificate is rejected or the connection closes.
    pub(crate) async fn handshake(
        &self,
        stream: TcpStream,
    ) -> io::Result<ClientTlsStream<TcpStream>> {
        let connector = TlsConnector::from(Arc::clone(&self.config));
        connector.connect(self.name.clone(), stream).await
    }

    /// Checks that the certificate of a pingora connection has a required subject alternative name.
    ///
    /// pingora has verified everything else, but exposes only the certificate's hash. If the hash
    /// is not cached, a second connection, made by `connect`, fetches and verifies the certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be shown to have a required name.
    pub(crate) async fn verify_names(
        &self,
        connection: Option<&Digest>,
        connect: impl Future<Output = io::Result<TcpStream>>,
    ) -> Result<()> {
        if self.validation.names.is_empty() {
            return Ok(());
        }
        let presented = connection.and_then(|it| it.ssl_digest.as_ref());
        let presented = presented.map(|it| &it.cert_digest);
        let known = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known = || presented.is_some_and(|it| known().contains(it));
        if is_known() {
            return Ok(());
        }
        let probe = async { self.handshake(connect.await?).await };
        if let Ok(Ok(stream)) = timeout(HANDSHAKE_TIMEOUT, probe).await {
            let certificates = stream.get_ref().1.peer_certificates();
            let leaf = certificates.and_then(<[_]>::first).map(hash_certificate);
            let mut known = known();
            if known.len() >= MAX_VERIFIED {
                known.clear();
            }
            known.extend(leaf);
        }
        if is_known() {
            return Ok(());
        }
        let why = "the certificate matches none of the policy's subjectAltNames";
        Err(Error::explain(ErrorType::InvalidCert, why).into_up())
    }
}

fn parse_certificate<C: AsRef<[u8]>>(der: &C) -> Result<X509Certificate<'_>, nom::Err<X509Error>> {
    X509Certificate::from_der(der.as_ref()).map(|(_, it)| it)
}

#[expect(
    deprecated,
    reason = "the other provider, which has post-quantum algorithms, needs cmake and minutes to build"
)]
fn config(roots: RootCertStore, names: &[SubjectName]) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chain = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let chain = chain.build();
    let verifier = SanVerifier {
        chain: chain.map_err(|_| "there is no usable CA certificate".to_owned())?,
        names: names.to_vec(),
    };
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12]);
    let config = config.map_err(|error| error.to_string())?;
    let config = config.dangerous();
    Ok(config
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// A certificate verifier that checks the chain, then any required subject alternative names.
#[derive(Debug)]
struct SanVerifier {
    chain: Arc<WebPkiServerVerifier>,
    names: Vec<SubjectName>,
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
        let verified = (self.chain).verify_server_cert(leaf, others, host, ocsp, now);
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
        self.chain.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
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
