//! Computes the status of Ingresses: the proxy's addresses, and the record of their host claims.
//!
//! Tenants cannot write a status, so they cannot forge the record. The only free text in an
//! Ingress's status is `error` in the `ports` of an address. Each claim is one such port, with the
//! text `viaduct/HostClaim.RANK.DIGEST`.

use std::collections::HashMap;
use std::net::IpAddr;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{HOST_CLAIM_PREFIX, Ingress, ObjectName};

use crate::compile::Compilation;

fn digest_of(name: &str) -> String {
    let hash = digest(&SHA256, name.as_bytes());
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:032x}", u128::from_be_bytes(first))
}

/// Returns the record of a claim to `name`.
pub(super) fn record(name: &str, rank: u32) -> String {
    format!("{HOST_CLAIM_PREFIX}{rank}.{}", digest_of(name))
}

/// Returns a function that looks up the recorded rank of a claim.
pub(super) fn recorded_ranks(ingress: &Ingress) -> impl Fn(&str) -> Option<u32> {
    let records = ingress.host_claims.iter().filter_map(|it| {
        let (rank, digest) = it.strip_prefix(HOST_CLAIM_PREFIX)?.split_once('.')?;
        Some((digest, rank.parse().ok()?))
    });
    let ranks: HashMap<&str, u32> = records.collect();
    move |name| {
        let ranks = Some(&ranks).filter(|it| !it.is_empty())?;
        ranks.get(&*digest_of(name)).copied()
    }
}

impl Compilation<'_> {
    /// Returns the load-balancer IPs of the proxy's Service.
    pub(super) fn proxy_addresses(&self) -> Vec<IpAddr> {
        let service = self.cluster.services.get(&self.options.service);
        service.map_or_else(Vec::new, |it| it.balanced.clone())
    }

    /// Queues a write of the Ingress's status, unless it is up to date. Without `addresses`, the
    /// Ingress keeps its own.
    pub(super) fn update_ingress_status(
        &mut self,
        (name, ingress): (&ObjectName, &Ingress),
        addresses: &[IpAddr],
        records: &[String],
    ) {
        let known = &ingress.addresses[..];
        let (addresses, hostnames) = if addresses.is_empty() || addresses == known {
            (known, &ingress.hostnames[..])
        } else {
            (addresses, &[][..])
        };
        if addresses == known && records == ingress.host_claims {
            return;
        }
        let mut entries: Vec<_> = addresses.iter().map(|it| json!({ "ip": it })).collect();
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
