//! Computes the status of Ingresses: the proxy's addresses, and the record of their host claims.
//!
//! Tenants cannot write a status, so they cannot forge the record. The only free text in an
//! Ingress's status is `error` in the `ports` of an address. Each claim is one such port, with the
//! text `viaduct/HostClaim.RANK.DIGEST`.
//!
//! An entry without an address makes tools such as Argo CD report the Ingress as healthy. Until the
//! Ingress has an address, its records are therefore in an annotation of the `IngressClass`.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{
    Cluster, HOST_CLAIM_PREFIX, HOST_CLAIMS_ANNOTATION, Ingress, IngressClass, ObjectName, Service,
    claim_list,
};

use super::is_ours;
use super::ownership::HostOwners;
use super::source::IngressSource;
use crate::compile::{CONTROLLER, Compilation};

/// The only `IngressClass` that the proxy may annotate (deploy/ingress.yaml).
const CLASS: &str = "viaduct";
/// A record and its UID have at most 100 bytes, and all annotations of an object at most 256 KiB.
const MAX_CLASS_RECORDS: usize = 2_000;

fn digest_of(name: &str) -> String {
    let hash = digest(&SHA256, name.as_bytes());
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:032x}", u128::from_be_bytes(first))
}

/// Returns the record of a claim to `name`.
fn record(name: &str, rank: u32) -> String {
    format!("{HOST_CLAIM_PREFIX}{rank}.{}", digest_of(name))
}

fn recording_class(cluster: &Cluster) -> Option<&IngressClass> {
    let class = cluster.web.classes.get(CLASS)?;
    (class.controller == CONTROLLER).then_some(&**class)
}

/// Returns the records of `ingress` that are in the `IngressClass`.
fn class_records<'a>(cluster: &'a Cluster, ingress: &Ingress) -> Vec<&'a str> {
    let Some((class, uid)) = recording_class(cluster).zip(ingress.uid.as_ref()) else {
        return Vec::new();
    };
    let prefix = format!("{uid} ");
    let lines = class.host_claims.range(prefix.clone()..);
    lines.map_while(|it| it.strip_prefix(&prefix)).collect()
}

/// Returns a function that looks up the recorded rank of a claim.
pub(super) fn recorded_ranks<'a>(
    cluster: &'a Cluster,
    ingress: &'a Ingress,
) -> impl Fn(&str) -> Option<u32> + use<'a> {
    let in_status = ingress.host_claims.iter().map(String::as_str);
    let records = class_records(cluster, ingress).into_iter().chain(in_status);
    let records = records.filter_map(|it| {
        let (rank, digest) = it.strip_prefix(HOST_CLAIM_PREFIX)?.split_once('.')?;
        Some((digest, rank.parse().ok()?))
    });
    let ranks: HashMap<&str, u32> = records.collect();
    move |name| {
        let ranks = Some(&ranks).filter(|it| !it.is_empty())?;
        ranks.get(&*digest_of(name)).copied()
    }
}

/// The addresses in a status.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Addresses<'a> {
    ips: &'a [IpAddr],
    hostnames: &'a [String],
}

impl<'a> Addresses<'a> {
    fn of(ingress: &'a Ingress) -> Self {
        Self {
            ips: &ingress.addresses,
            hostnames: &ingress.hostnames,
        }
    }

    /// Returns the addresses that `ingress` must show: those of the `proxy`, or else its own.
    fn wanted(ingress: &'a Ingress, proxy: Option<&'a Service>) -> Self {
        match proxy {
            Some(it) if !it.balanced.is_empty() && it.balanced != ingress.addresses => Self {
                ips: &it.balanced,
                hostnames: &[],
            },
            Some(it) if it.balanced.is_empty() && !it.hostnames.is_empty() => Self {
                ips: &[],
                hostnames: &it.hostnames,
            },
            _ => Self::of(ingress),
        }
    }
}

impl Compilation<'_> {
    /// Queues the writes of the Ingresses' addresses and records.
    pub(super) fn update_ingress_statuses(
        &mut self,
        sources: &[IngressSource<'_>],
        owners: &HostOwners<'_>,
    ) {
        let cluster = self.cluster;
        let proxy = cluster.services.get(&self.options.service).map(|it| &**it);
        let class = recording_class(cluster);
        let mut in_class = BTreeSet::new();
        for source in sources {
            let (name, ingress) = (&source.object.name, source.ingress);
            let addresses = Addresses::wanted(ingress, proxy);
            let has_address = addresses != Addresses::default();
            // An object from a manifest file has no UID, and no status to write.
            let claims = source.claims.iter().filter(|_| source.object.uid.is_some());
            let mut records: Vec<_> = claims
                .filter_map(|it| Some(record(it, owners.rank(it, &name.namespace)?)))
                .collect();
            // Records leave the class only once the status has them.
            if class.is_some()
                && ingress.host_claims.is_empty()
                && in_class.len() + records.len() <= MAX_CLASS_RECORDS
                && (!has_address || !class_records(cluster, ingress).is_empty())
            {
                let uid = ingress.uid.as_deref().unwrap_or_default();
                in_class.extend(records.iter().map(|it| format!("{uid} {it}")));
                if !has_address {
                    records.clear();
                }
            }
            self.update_ingress_status((name, ingress), addresses, &records);
        }
        if class.is_some_and(|it| it.host_claims != in_class) {
            let name = ObjectName {
                namespace: "".into(),
                name: CLASS.into(),
            };
            let annotations = json!({ HOST_CLAIMS_ANNOTATION: claim_list::annotation(&in_class) });
            self.queue_status(GatewayWriteTarget::IngressClass, &name, annotations);
        }
        // An Ingress that leaves for another class gives up its claims.
        let mut classes = cluster.web.classes.values();
        if classes.any(|it| it.controller == CONTROLLER) {
            for (name, it) in &cluster.web.ingresses {
                if !it.host_claims.is_empty() && !is_ours(cluster, it) {
                    self.update_ingress_status((name, it), Addresses::of(it), &[]);
                }
            }
        }
    }

    /// Queues a write of the Ingress's status, unless it is up to date.
    fn update_ingress_status(
        &mut self,
        (name, ingress): (&ObjectName, &Ingress),
        addresses: Addresses<'_>,
        records: &[String],
    ) {
        if addresses == Addresses::of(ingress) && records == ingress.host_claims {
            return;
        }
        let Addresses { ips, hostnames } = addresses;
        let mut entries: Vec<_> = ips.iter().map(|it| json!({ "ip": it })).collect();
        entries.extend(hostnames.iter().map(|it| json!({ "hostname": it })));
        if !records.is_empty() {
            entries.resize(entries.len().max(1), json!({}));
            let port = |it: &String| json!({ "port": 80, "protocol": "TCP", "error": it });
            entries[0]["ports"] = records.iter().map(port).collect::<Value>();
        }
        let status = json!({ "loadBalancer": { "ingress": entries } });
        self.queue_status(GatewayWriteTarget::Ingress, name, status);
    }
}
