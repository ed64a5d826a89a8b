//! Loads the certificate of the metrics ports, which keeps the bearer token off the wire.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::Context;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

/// The files' names, as in a Secret of the type `kubernetes.io/tls`.
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// Reads a credential's file, in UTF-8, or in UTF-16 with a byte order mark.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    Ok(encoding_rs::UTF_8.decode(&fs::read(path)?).0.into_owned())
}

pub(crate) fn has_certificate(directory: &Path) -> bool {
    directory.join(CERTIFICATE).exists()
}

/// Reads the certificate and its key from `directory`.
pub(crate) fn acceptor(directory: &Path) -> anyhow::Result<TlsAcceptor> {
    let read = |name| read_text(&directory.join(name)).context(name);
    let (chain, key) = (read(CERTIFICATE)?, read(KEY)?);
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.context(CERTIFICATE)?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context(KEY)?;
    #[expect(deprecated, reason = "the other provider needs cmake")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config).into())
}
