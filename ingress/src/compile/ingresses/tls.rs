//! Compiles `spec.tls` of Ingresses.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem;
use std::sync::Arc;

use viaduct_model::{IngressTls, ObjectName, ObjectRef, Problem};

use super::annotations::SHARE;
use super::ownership::HostOwners;
use super::source::{IngressSource, is_wide, name_of, wildcard_of};
use crate::compile::Compilation;
use crate::matching::hosts::HostMap;
use crate::table::ServerCertificate;

/// The TLS configuration of all Ingresses.
#[derive(Default)]
pub(super) struct TlsHosts {
    /// Whether Ingresses list a host under `tls`, with or without a certificate.
    pub(super) hosts: HostMap<bool>,
    pub(super) certificates: HostMap<Option<ServerCertificate>>,
    /// The exact hosts that have a certificate from an entry of their own.
    pub(super) certified: HashSet<String>,
    /// The `default_certificate` of `[ingress]`.
    default: Option<ServerCertificate>,
    /// For each host, the namespaces whose Ingresses list that host under `tls` without a usable
    /// Secret.
    pub(super) without_certificate: HostMap<BTreeSet<Arc<str>>>,
    /// The entries for wildcards and for any host, by name and namespace.
    wide: BTreeMap<String, BTreeMap<Arc<str>, WideEntry>>,
}

/// A namespace's `tls` entry for a wildcard or for any host.
struct WideEntry {
    object: ObjectRef,
    certificate: Option<ServerCertificate>,
    /// The number of older entries for the same name.
    position: usize,
}

impl TlsHosts {
    pub(super) fn is_listed(&self, host: &str) -> bool {
        self.hosts.matching(host).next() == Some(&true)
    }

    pub(super) fn certificate(&self, host: &str) -> Option<&ServerCertificate> {
        self.certificates.matching(host).next()?.as_ref()
    }

    /// Lists `host`, and returns the place of its certificate.
    fn list(&mut self, host: Option<&str>, object: &ObjectRef) -> &mut Option<ServerCertificate> {
        let name = name_of(host);
        if !is_wide(&name) {
            *self.hosts.entry(host) = true;
            self.certified.insert(name);
            return self.certificates.entry(host);
        }
        let entries = self.wide.entry(name).or_default();
        let position = entries.len();
        let entry = entries.entry(Arc::clone(&object.name.namespace));
        let entry = entry.or_insert_with(|| WideEntry {
            object: object.clone(),
            certificate: self.default.clone().filter(|_| host.is_none()),
            position,
        });
        &mut entry.certificate
    }
}

impl Compilation<'_> {
    /// Makes the `default_certificate` that of all hosts without their own.
    pub(super) fn add_default_certificate(&mut self, tls: &mut TlsHosts) {
        let reference = self.options.behavior.default_certificate.as_ref();
        let Some((namespace, name)) = reference.and_then(|it| it.split_once('/')) else {
            return;
        };
        let [namespace, name] = [namespace, name].map(Into::into);
        let secret = ObjectName { namespace, name };
        let object = ObjectRef::new("v1", "Secret", secret.clone());
        match self.certificates.load(self.cluster, &secret) {
            Ok(certificate) => {
                self.check_certificate(&object, "data", &certificate, &BTreeSet::new());
                tls.default = Some(certificate);
                tls.certificates.entry(None).clone_from(&tls.default);
            }
            Err(cause) => self.output.problems.push(Problem::new(
                object,
                "data",
                cause,
                "there is no default certificate",
                "set `default_certificate` in [ingress] to a valid Secret in a watched namespace",
            )),
        }
    }

    /// Adds the TLS hosts and certificates of an Ingress.
    pub(super) fn add_tls(&mut self, source: &IngressSource<'_>, tls: &mut TlsHosts) {
        for (index, entry) in source.ingress.certificates.iter().enumerate() {
            let field = format!("spec.tls[{index}]");
            let hosts = source.hosts_of(entry);
            // A host needs TLS whether or not its Secret is usable.
            for host in hosts.iter().flatten() {
                if is_wide(host) {
                    tls.list(Some(host), &source.object);
                } else {
                    *tls.hosts.entry(Some(host)) = true;
                }
            }
            // With passthrough, the backend has the certificate.
            let is_passthrough = source.nginx.passthrough.is_some();
            if hosts.is_empty() || is_passthrough && hosts.is_subset(&source.hosts()) {
                continue;
            }
            if let Some(default) = tls.default.as_ref().filter(|_| entry.secret.is_none()) {
                self.check_certificate(&source.object, &field, default, &hosts);
                continue;
            }
            let certificate = match self.entry_certificate(source, entry) {
                Ok(certificate) => certificate,
                Err(cause) => {
                    for host in hosts.into_iter().flatten() {
                        let namespace = Arc::clone(&source.object.name.namespace);
                        tls.without_certificate.entry(Some(host)).insert(namespace);
                    }
                    self.report_missing_certificate(source, &field, cause);
                    continue;
                }
            };
            self.check_certificate(&source.object, &field, &certificate, &hosts);
            for host in hosts {
                let used = tls.list(host, &source.object);
                if used.get_or_insert_with(|| certificate.clone()).key.cert != certificate.key.cert
                {
                    let host = host.unwrap_or("*");
                    self.output.warnings.push(source.problem(
                        &field,
                        format!("another tls entry has a different certificate for {host:?}"),
                        "the certificate of the host's owner or of the older Ingress is served",
                        "use one certificate for the host",
                    ));
                }
            }
        }
    }

    /// Applies the entries for wildcards and for any host. A host gets those of the namespaces that
    /// may use it, its owner's first.
    pub(super) fn apply_wide_tls(&mut self, owners: &HostOwners<'_>, tls: &mut TlsHosts) {
        let mut wide = BTreeMap::new();
        for (name, entries) in mem::take(&mut tls.wide) {
            let mut entries: Vec<_> = entries.into_values().collect();
            entries.sort_by_key(|it| it.position);
            wide.insert(name, entries);
        }
        let claimed = owners.owned().filter(|_| !wide.is_empty());
        let names: BTreeSet<_> = claimed.chain(wide.keys().map(String::as_str)).collect();
        for name in names.into_iter().filter(|it| !tls.certified.contains(*it)) {
            let owner = owners.owner(name).or(owners.owner(""));
            let is_own = |it: &&WideEntry| Some(&it.object.name.namespace) == owner;
            let applies =
                |it: &&WideEntry| owners.accepts_wide_tls(name, &it.object.name.namespace);
            let wildcard = wildcard_of(name);
            let patterns = [wildcard.as_deref().unwrap_or(name), ""];
            let lists = || patterns.into_iter().filter_map(|it| wide.get(it));
            let used =
                lists().flat_map(|it| it.iter().filter(is_own).chain(it.iter().filter(applies)));
            let mut used = used.peekable();
            let host = Some(name).filter(|it| !it.is_empty());
            let is_listed = tls.hosts.entry(host);
            *is_listed |= used.peek().is_some();
            let certificate = used.find_map(|it| it.certificate.as_ref());
            if certificate.is_none() && owners.owner(name).is_some() {
                let mut skipped = lists().flatten().filter(|it| !applies(it));
                if let Some(entry) = skipped.find(|it| !*is_listed || it.certificate.is_some()) {
                    self.report_skipped_entry(entry, name, owners);
                }
            }
            *tls.certificates.entry(host) = certificate.or(tls.default.as_ref()).cloned();
        }
    }

    fn report_skipped_entry(&mut self, entry: &WideEntry, name: &str, owners: &HostOwners<'_>) {
        let owner = owners.owner(name).map_or("", |it| it);
        let leaf = entry.certificate.as_ref().and_then(|it| it.leaf.as_ref());
        if leaf.is_some_and(|it| it.covers(name)) {
            self.suggest_host_grant(name, &entry.object.name.namespace, owners);
        }
        self.output.warnings.push(Problem::new(
            entry.object.clone(),
            "spec.tls",
            format!("namespace {owner} owns the host {name:?}"),
            "this Ingress's certificate and redirect do not apply there",
            format!("give the host a certificate in its namespace, or share it with {SHARE}"),
        ));
    }

    /// Returns the certificate of a `tls` entry, or the reason why the entry has no usable
    /// certificate.
    fn entry_certificate(
        &mut self,
        source: &IngressSource<'_>,
        entry: &IngressTls,
    ) -> Result<ServerCertificate, String> {
        let name = entry
            .secret
            .as_deref()
            .ok_or("no Secret is named, and [ingress] has no usable `default_certificate`")?;
        let secret = ObjectName {
            namespace: Arc::clone(&source.object.name.namespace),
            name: name.into(),
        };
        let certificate = self.certificates.load(self.cluster, &secret);
        certificate.map_err(|why| format!("Secret {name:?} is not used: {why}"))
    }

    fn report_missing_certificate(
        &mut self,
        source: &IngressSource<'_>,
        field: &str,
        cause: String,
    ) {
        let plain_http = if self.options.redirect {
            "plain HTTP is redirected"
        } else {
            "plain HTTP is served because of `redirect = false`"
        };
        self.output.problems.push(source.problem(
            format!("{field}.secretName"),
            cause,
            format!("HTTPS fails unless another certificate covers the host, and {plain_http}"),
            "name a valid Secret of type kubernetes.io/tls in the namespace of the Ingress",
        ));
    }
}
