//! Parses and caches the certificates in TLS Secrets.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use viaduct_model::{Certificate, Cluster, ObjectName, ObjectRef, Problem};

use super::Compilation;
use crate::leaf::LeafCertificate;
use crate::table::ServerCertificate;

/// A cache of parsed certificates, by Secret name.
#[derive(Debug, Default)]
pub(super) struct CertificateCache(
    HashMap<ObjectName, (Arc<Certificate>, Result<ServerCertificate, String>)>,
);

impl CertificateCache {
    /// Removes the entries of deleted Secrets.
    pub(super) fn prune(&mut self, cluster: &Cluster) {
        let certificates = &cluster.web.certificates;
        self.0.retain(|name, _| certificates.contains_key(name));
    }

    /// Returns the certificate in a Secret, or the reason why the Secret is unusable. The result is
    /// cached, and the Secret is parsed again only if its content has changed.
    pub(super) fn load(
        &mut self,
        cluster: &Cluster,
        name: &ObjectName,
    ) -> Result<ServerCertificate, String> {
        let Some(secret) = cluster.web.certificates.get(name) else {
            return Err("there is no such Secret of type kubernetes.io/tls".to_owned());
        };
        if let Some((known, read)) = self.0.get(name)
            && known == secret
        {
            return read.clone();
        }
        let read = parse_secret(secret);
        (self.0).insert(name.clone(), (Arc::clone(secret), read.clone()));
        read
    }
}

impl Compilation<'_> {
    /// Reports a problem if clients would reject the certificate. Clients reject a certificate that
    /// is outside its validity period or that does not cover `hosts`.
    pub(super) fn check_certificate(
        &mut self,
        object: &ObjectRef,
        field: &str,
        certificate: &ServerCertificate,
        hosts: &BTreeSet<Option<&str>>,
    ) {
        let Some(leaf) = &certificate.leaf else {
            return;
        };
        let (invalid, changes) = leaf.validity(self.now);
        self.output.stale_at = self.output.stale_at.into_iter().chain(changes).min();
        let invalid = invalid.map(|cause| (cause, "renew the certificate"));
        let uncovered = hosts.iter().flatten().filter(|it| !leaf.covers(it));
        let uncovered = uncovered.map(|host| {
            let cause = format!("the certificate does not cover {host:?}");
            (
                cause,
                "use a certificate with this host in its subjectAltName",
            )
        });
        for (cause, fix) in invalid.into_iter().chain(uncovered) {
            let effect = "it is served, and clients reject it";
            let problem = Problem::new(object.clone(), field, cause, effect, fix);
            self.output.problems.push(problem);
        }
    }
}

/// Parses a certificate chain and its private key, and checks that they match.
fn parse_secret(secret: &Certificate) -> Result<ServerCertificate, String> {
    let chain = CertificateDer::pem_slice_iter(&secret.chain).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| format!("its certificate cannot be read: {error}"))?;
    if chain.is_empty() {
        return Err("it has no certificate (tls.crt)".to_owned());
    }
    let key = PrivateKeyDer::from_pem_slice(&secret.key);
    let key = key.map_err(|error| format!("its key cannot be read: {error}"))?;
    let key = any_supported_type(&key).map_err(|error| format!("its key is unusable: {error}"))?;
    let leaf = LeafCertificate::parse(&chain[0]).map(Arc::new);
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        // rustls cannot check the match for some key types.
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {
            let key = Arc::new(certified);
            Ok(ServerCertificate { key, leaf })
        }
        Err(error) => Err(format!("its key does not match its certificate: {error}")),
    }
}
