//! The report of `viaduct check --migrate`, and the part of it that `viaduct-ingress` supplies.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::finding::{Finding, Verdict};

/// The output of `viaduct check --migrate -o json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReport {
    /// The path that was read, or the URL of the API server.
    pub source: String,
    /// Whether everything was read and nothing is refused.
    pub ok: bool,
    /// The objects, with the worst verdict first.
    pub objects: Vec<ObjectVerdict>,
    /// The files, documents and kinds that could not be read, each with the reason.
    pub unread: Vec<String>,
    /// The assumptions on which the verdicts rest.
    pub notes: Vec<String>,
    /// The lines of TOML that replace MetalLB's pools.
    pub configuration: Vec<String>,
    /// The lines of YAML with the chart values that replace CoreDNS's and ingress-nginx's settings.
    #[serde(default)]
    pub values: Vec<String>,
}

/// The verdict on one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVerdict {
    /// The API group and version.
    pub api_version: String,
    /// The kind.
    pub kind: String,
    /// The namespace. Empty for a cluster-scoped object.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// `FILE:LINE`, if the object comes from a file.
    pub location: Option<String>,
    /// The worst verdict of the findings.
    pub verdict: Verdict,
    /// The reasons for the verdict, the worst first.
    pub findings: Vec<Finding>,
}

/// The output of `viaduct-ingress check`. Objects are named as `Kind namespace/name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressCheck {
    /// The findings, each with its object.
    pub findings: Vec<(String, Finding)>,
    /// The Gateway API routes that refer to a Gateway that the proxy serves.
    pub attached: Vec<String>,
    /// The grants that the refused Ingresses need.
    pub grants: IngressGrants,
}

/// Missing entries of the keys of `[ingress]` that let a namespace use another's host or Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressGrants {
    /// The owner and the refused namespaces of each host.
    pub shared_hosts: BTreeMap<String, BTreeSet<String>>,
    /// The refused Services and addresses of `auth-url` annotations.
    pub auth_services: BTreeSet<String>,
}
