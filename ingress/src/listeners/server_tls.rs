//! The TLS configurations of listening ports.

use std::io;
use std::sync::Arc;

use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    Acceptor, ClientHello, NoClientAuth, NoServerSessionStorage, ResolvesServerCert,
    ServerSessionMemoryCache,
};
use rustls::sign::CertifiedKey;
use rustls::{ConfigBuilder, ServerConfig, WantsVerifier};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};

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

/// The configurations that each port's own are copied from: TLS 1.2 and 1.3.
pub(crate) struct ServerTls {
    shared: Arc<ProxyShared>,
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    anonymous: ServerConfig,
    /// The configuration that requests a client certificate.
    mutual: ServerConfig,
}

/// A listening TCP port with its TLS configurations.
pub(crate) struct PortAcceptor {
    pub(crate) port: u16,
    shared: Arc<ProxyShared>,
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    https: Arc<ServerConfig>,
    mutual_https: Arc<ServerConfig>,
    /// The TLS acceptor for protocols other than HTTPS. It does not negotiate ALPN, so the client
    /// and the backend must agree on the protocol themselves.
    pub(crate) plain_tls: TlsAcceptor,
}

impl ServerTls {
    /// # Errors
    /// Fails if the crypto provider does not support the TLS versions.
    pub(crate) fn new(shared: &Arc<ProxyShared>) -> Result<Self, rustls::Error> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?;
        let config = |clients: Arc<dyn ClientCertVerifier>| {
            let certificates = Arc::new(SniResolver {
                shared: Arc::clone(shared),
                port: shared.options.https,
            });
            let builder = builder.clone().with_client_cert_verifier(clients);
            builder.with_cert_resolver(certificates)
        };
        Ok(Self {
            shared: Arc::clone(shared),
            anonymous: config(Arc::new(NoClientAuth)),
            mutual: config(Arc::new(ProofOfKey::new())),
            builder,
        })
    }

    pub(crate) fn new_acceptor(&self, port: u16) -> PortAcceptor {
        let for_port = |config: &ServerConfig, protocols: &[&[u8]]| {
            let (mut config, shared) = (config.clone(), Arc::clone(&self.shared));
            config.cert_resolver = Arc::new(SniResolver { shared, port });
            // TLS sessions must not be resumable across Gateways.
            config.session_storage = ServerSessionMemoryCache::new(TLS_SESSION_CACHE_SIZE);
            config.alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
            Arc::new(config)
        };
        PortAcceptor {
            port,
            shared: Arc::clone(&self.shared),
            builder: self.builder.clone(),
            https: for_port(&self.anonymous, &[b"h2", b"http/1.1"]),
            mutual_https: for_port(&self.mutual, &[b"h2", b"http/1.1"]),
            plain_tls: for_port(&self.anonymous, &[]).into(),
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
        let config = self.config_for(start.client_hello().server_name().unwrap_or_default());
        start.into_stream(config).await
    }

    fn config_for(&self, sni: &str) -> Arc<ServerConfig> {
        let table = self.shared.table.load();
        let Some(port) = table.ports.get(&self.port) else {
            return Arc::clone(&self.https);
        };
        let host = sni.to_ascii_lowercase();
        match &port.client_certificates {
            Some(it) if it.requirement == Requirement::Valid => self.verifying(&it.verifier),
            None if port
                .client_certificate_hosts
                .matching(&host)
                .next()
                .is_none() =>
            {
                Arc::clone(&self.https)
            }
            _ => Arc::clone(&self.mutual_https),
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
