//! Parses and caches the certificates in TLS Secrets.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use viaduct_model::{Certificate, Cluster, ObjectName, ObjectRef, Problem};

use super::Compilation;
use crate::table::ServerCertificate;
use crate::tls::leaf::parse_secret;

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
