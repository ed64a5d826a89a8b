//! Loads the certificate of the metrics ports, which keeps the bearer token off the wire.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

/// The files' names, as in a Secret of the type `kubernetes.io/tls`.
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

pub(crate) fn has_certificate(directory: &Path) -> bool {
    directory.join(CERTIFICATE).exists()
}

/// Reads the certificate and its key from `directory`.
pub(crate) fn acceptor(directory: &Path) -> anyhow::Result<TlsAcceptor> {
    let chain = CertificateDer::pem_file_iter(directory.join(CERTIFICATE));
    let chain = chain.and_then(Iterator::collect).context(CERTIFICATE)?;
    let key = PrivateKeyDer::from_pem_file(directory.join(KEY)).context(KEY)?;
    #[expect(deprecated, reason = "the other provider needs cmake")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config).into())
}
