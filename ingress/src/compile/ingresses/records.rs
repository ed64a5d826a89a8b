//! The records of host claims in the API server.
//!
//! Tenants cannot write a status, so they cannot forge the record. The only free text in an
//! Ingress's status is `error` in the `ports` of an address. Each claim is one such port, with the
//! text `viaduct/HostClaim.RANK.DIGEST`.
//!
//! An entry without an address makes tools such as Argo CD report the Ingress as healthy. Until the
//! Ingress has an address, its records are therefore in an annotation of the `IngressClass`.

use std::collections::HashMap;

use ring::digest::{SHA256, digest};
use viaduct_model::{Cluster, HOST_CLAIM_PREFIX, Ingress, IngressClass};

use crate::compile::CONTROLLER;

/// The only `IngressClass` that the proxy may annotate (deploy/ingress.yaml).
pub(super) const CLASS: &str = "viaduct";

fn digest_of(name: &str) -> String {
    let hash = digest(&SHA256, name.as_bytes());
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:032x}", u128::from_be_bytes(first))
}

/// Returns the record of a claim to `name`.
pub(super) fn record(name: &str, rank: u32) -> String {
    format!("{HOST_CLAIM_PREFIX}{rank}.{}", digest_of(name))
}

pub(super) fn recording_class(cluster: &Cluster) -> Option<&IngressClass> {
    let class = cluster.web.classes.get(CLASS)?;
    (class.controller == CONTROLLER).then_some(&**class)
}

/// Returns the records of `ingress` that are in the `IngressClass`.
pub(super) fn class_records<'a>(cluster: &'a Cluster, ingress: &Ingress) -> Vec<&'a str> {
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
