//! The TLS configurations of listening ports.
//!
//! rustls selects P-384 whenever both sides support it, regardless of either side's order. Most
//! clients list it, but send a key share only for X25519, and would need a second round trip
//! (RFC 8446, section 4.1.4). So only a client that prefers P-384 gets a configuration with it.

use std::io;
use std::sync::Arc;

use rustls::NamedGroup::{X25519, secp256r1, secp384r1};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    Acceptor, ClientHello, NoClientAuth, NoServerSessionStorage, ResolvesServerCert,
    ServerSessionMemoryCache,
};
use rustls::sign::CertifiedKey;
use rustls::{ConfigBuilder, ServerConfig, WantsVerifier};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::ProxyShared;
use crate::annotated::client_certificates::{ProofOfKey, Requirement};
use crate::tls::backend_tls::provider;

/// The size of each TLS session cache.
const TLS_SESSION_CACHE_SIZE: usize = 256;

/// Selects the server certificate by port and SNI.
#[derive(Debug)]
struct SniResolver {
    shared: Arc<ProxyShared>,
    port: u16,
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        let table = self.shared.table.load();
        let certificate = table.ports.get(&self.port)?.certificate(&host);
        certificate.map(|it| Arc::clone(&it.key))
    }
}

type Builder = ConfigBuilder<ServerConfig, WantsVerifier>;

/// The settings that all ports have in common: TLS 1.2 and 1.3, and the key exchange groups.
pub(crate) struct ServerTls {
    shared: Arc<ProxyShared>,
    without_p384: Builder,
    with_p384: Builder,
}

/// A listening TCP port with its TLS configurations.
pub(crate) struct PortAcceptor {
    pub(crate) port: u16,
    shared: Arc<ProxyShared>,
    without_p384: PortConfigs,
    with_p384: PortConfigs,
}

/// A port's configurations for one set of key exchange groups.
struct PortConfigs {
    builder: Builder,
    https: Arc<ServerConfig>,
    /// The configuration that requests a client certificate.
    mutual_https: Arc<ServerConfig>,
    plain_tls: Arc<ServerConfig>,
}

impl ServerTls {
    /// # Errors
    /// Fails if the crypto provider does not support the TLS versions.
    pub(crate) fn new(shared: &Arc<ProxyShared>) -> Result<Self, rustls::Error> {
        let builder = |provider| {
            ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        };
        let mut reduced = Arc::unwrap_or_clone(provider());
        reduced.kx_groups.retain(|it| it.name() != secp384r1);
        Ok(Self {
            shared: Arc::clone(shared),
            without_p384: builder(Arc::new(reduced))?,
            with_p384: builder(provider())?,
        })
    }

    pub(crate) fn new_acceptor(&self, port: u16) -> PortAcceptor {
        PortAcceptor {
            port,
            shared: Arc::clone(&self.shared),
            without_p384: PortConfigs::new(&self.without_p384, &self.shared, port),
            with_p384: PortConfigs::new(&self.with_p384, &self.shared, port),
        }
    }
}

impl PortAcceptor {
    /// Performs the handshake of HTTPS. Requests a client certificate if the port or the SNI's host
    /// uses them.
    ///
    /// # Errors
    /// Fails if the handshake does.
    pub(crate) async fn accept_https(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = self.https_config(&start.client_hello());
        start.into_stream(config).await
    }

    /// Performs the handshake of a protocol other than HTTPS. It does not negotiate ALPN, so the
    /// client and the backend must agree on the protocol themselves.
    ///
    /// # Errors
    /// Fails if the handshake does.
    pub(crate) async fn accept_plain_tls(
        &self,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = Arc::clone(&self.configs(&start.client_hello()).plain_tls);
        start.into_stream(config).await
    }

    fn configs(&self, hello: &ClientHello<'_>) -> &PortConfigs {
        let mut offered = hello.named_groups().unwrap_or_default().iter();
        match offered.find(|it| [X25519, secp256r1, secp384r1].contains(it)) {
            Some(first) if *first == secp384r1 => &self.with_p384,
            _ => &self.without_p384,
        }
    }

    fn https_config(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let configs = self.configs(hello);
        let table = self.shared.table.load();
        let Some(port) = table.ports.get(&self.port) else {
            return Arc::clone(&configs.https);
        };
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        match &port.client_certificates {
            Some(it) if it.requirement == Requirement::Valid => configs.verifying(&it.verifier),
            None if port.client_certificate_hosts.matching(&host).next() != Some(&true) => {
                Arc::clone(&configs.https)
            }
            _ => Arc::clone(&configs.mutual_https),
        }
    }
}

impl PortConfigs {
    fn new(builder: &Builder, shared: &Arc<ProxyShared>, port: u16) -> Self {
        let config = |clients: Arc<dyn ClientCertVerifier>, protocols: &[&[u8]]| {
            let shared = Arc::clone(shared);
            let builder = builder.clone().with_client_cert_verifier(clients);
            let mut config = builder.with_cert_resolver(Arc::new(SniResolver { shared, port }));
            // TLS sessions must not be resumable across Gateways.
            config.session_storage = ServerSessionMemoryCache::new(TLS_SESSION_CACHE_SIZE);
            config.alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
            Arc::new(config)
        };
        Self {
            builder: builder.clone(),
            https: config(Arc::new(NoClientAuth), &[b"h2", b"http/1.1"]),
            mutual_https: config(Arc::new(ProofOfKey::new()), &[b"h2", b"http/1.1"]),
            plain_tls: config(Arc::new(NoClientAuth), &[]),
        }
    }

    /// Returns a configuration for one handshake, which fails unless `clients` accepts the chain.
    fn verifying(&self, clients: &Arc<dyn ClientCertVerifier>) -> Arc<ServerConfig> {
        let builder = self.builder.clone();
        let builder = builder.with_client_cert_verifier(Arc::clone(clients));
        let mut config = builder.with_cert_resolver(Arc::clone(&self.https.cert_resolver));
        config.alpn_protocols.clone_from(&self.https.alpn_protocols);
        // A resumed session would skip the verification, although the CAs may have changed.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }
}
