//! Computes the status of Ingresses: the proxy's addresses, and the record of their host claims.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{HOST_CLAIMS_ANNOTATION, Ingress, ObjectName, Service, claim_list};

use super::is_ours;
use super::ownership::HostOwners;
use super::records::{CLASS, class_records, record, recording_class};
use super::source::IngressSource;
use crate::compile::{CONTROLLER, Compilation};

/// A record and its UID have at most 100 bytes, and all annotations of an object at most 256 KiB.
const MAX_CLASS_RECORDS: usize = 2_000;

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
