//! Checks the caller's RBAC permissions with `SelfSubjectAccessReview`s.

use futures::future::join_all;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::api::PostParams;
use kube::{Api, Client};
use viaduct_api::finding::Finding;

use super::ClusterExpectations;
use crate::client::health::error_message;
use crate::optional_api::OptionalApi::{self, CiliumPolicies, EgressPolicies};
use crate::status::events::EVENTS_NAMESPACE;

/// The verbs that the agent needs on one resource.
#[derive(Debug)]
struct RbacRequirement {
    group: &'static str,
    /// The resource, optionally followed by a slash and a subresource.
    resource: &'static str,
    /// The namespace, or `None` for a cluster-wide permission.
    namespace: Option<&'static str>,
    verbs: &'static [&'static str],
    /// Whether the node's pods have no network without this permission.
    serious: bool,
    /// The nodes that need this permission.
    needed_by: NeededBy,
    /// The manifest that grants it.
    file: &'static str,
}

/// The nodes that need a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NeededBy {
    /// All nodes.
    All,
    /// Nodes that watch Services.
    Services,
    /// Nodes that reach the API servers through the `kubernetes` Service or enforce policies, and
    /// do not watch all Services.
    SomeSlices,
    /// Nodes that enforce policies, and do not watch all Services.
    DnsService,
    /// Nodes that enforce an optional API.
    Api(OptionalApi),
    /// Nodes that allocate load-balancer IPs.
    LoadBalancer,
    /// Nodes that enforce network policies.
    Policies,
    /// Nodes that discover the cluster CIDRs from `kubeadm-config`. The check runs the discovery
    /// itself, which reports a missing permission only if no other source has the CIDRs.
    Discovery,
}

const fn core_api(resource: &'static str, verbs: &'static [&'static str]) -> RbacRequirement {
    RbacRequirement {
        group: "",
        resource,
        namespace: None,
        verbs,
        serious: true,
        needed_by: NeededBy::All,
        file: "deploy/rbac.yaml",
    }
}

const fn list_and_watch(
    needed_by: NeededBy,
    group: &'static str,
    resource: &'static str,
) -> RbacRequirement {
    RbacRequirement {
        group,
        needed_by,
        ..core_api(resource, &["list", "watch"])
    }
}

/// Every permission that the agent needs. The manifests in `deploy/` grant exactly these.
const REQUIREMENTS: [RbacRequirement; 25] = [
    core_api("nodes", &["list", "watch", "patch"]),
    core_api("pods", &["list", "watch"]),
    core_api("namespaces", &["list", "watch"]),
    core_api("nodes/status", &["patch"]),
    RbacRequirement {
        namespace: Some(EVENTS_NAMESPACE),
        ..EVENTS
    },
    EVENTS,
    list_and_watch(NeededBy::Services, "", "services"),
    list_and_watch(NeededBy::Services, "discovery.k8s.io", "endpointslices"),
    RbacRequirement {
        serious: false,
        ..list_and_watch(NeededBy::SomeSlices, "discovery.k8s.io", "endpointslices")
    },
    list_and_watch(NeededBy::Policies, "networking.k8s.io", "networkpolicies"),
    RbacRequirement {
        serious: false,
        ..list_and_watch(NeededBy::DnsService, "", "services")
    },
    list_and_watch(
        NeededBy::Api(CiliumPolicies),
        "cilium.io",
        "ciliumcidrgroups",
    ),
    list_and_watch(
        NeededBy::Api(EgressPolicies),
        "cilium.io",
        "ciliumegressgatewaypolicies",
    ),
    policy_api("clusternetworkpolicies"),
    unsupported(0),
    unsupported(1),
    unsupported(2),
    unsupported(3),
    unsupported(4),
    unsupported(5),
    unsupported(6),
    unsupported(7),
    RbacRequirement {
        needed_by: NeededBy::Discovery,
        ..core_api("configmaps", &["get"])
    },
    for_load_balancer("services", &["get"]),
    RbacRequirement {
        file: "deploy/rbac-load-balancer.yaml",
        ..for_load_balancer("services/status", &["patch"])
    },
];

const EVENTS: RbacRequirement = RbacRequirement {
    group: "events.k8s.io",
    serious: false,
    ..core_api("events", &["create", "patch"])
};

const fn policy_api(resource: &'static str) -> RbacRequirement {
    RbacRequirement {
        serious: false,
        ..list_and_watch(NeededBy::Policies, "policy.networking.k8s.io", resource)
    }
}

const fn unsupported(index: usize) -> RbacRequirement {
    let kind = viaduct_model::UNSUPPORTED_KINDS[index];
    RbacRequirement {
        group: kind.group,
        ..policy_api(kind.plural)
    }
}

const fn for_load_balancer(
    resource: &'static str,
    verbs: &'static [&'static str],
) -> RbacRequirement {
    RbacRequirement {
        serious: false,
        needed_by: NeededBy::LoadBalancer,
        ..core_api(resource, verbs)
    }
}

/// Returns a finding for each required RBAC permission that is not granted. `in_cluster` is `true`
/// if the node reaches the API servers through the `kubernetes` Service.
pub(super) async fn missing(
    client: &Client,
    expected: &ClusterExpectations,
    in_cluster: bool,
) -> Vec<Finding> {
    let api = Api::all(client.clone());
    let services = expected.services || expected.load_balancer || !expected.apis.is_empty();
    let needs = REQUIREMENTS.iter().filter(|need| match need.needed_by {
        NeededBy::All => true,
        NeededBy::Services => services,
        NeededBy::SomeSlices => (in_cluster || expected.policies) && !services,
        NeededBy::DnsService => expected.policies && !services,
        NeededBy::Api(api) => expected.apis.contains(&api),
        NeededBy::LoadBalancer => expected.load_balancer,
        NeededBy::Policies => expected.policies,
        NeededBy::Discovery => false,
    });
    let reviews = needs.map(|need| check_requirement(&api, need));
    let all = join_all(reviews).await;
    all.into_iter().flatten().collect()
}

async fn check_requirement(
    api: &Api<SelfSubjectAccessReview>,
    need: &RbacRequirement,
) -> Option<Finding> {
    let mut denied = Vec::new();
    for verb in need.verbs {
        match api.create(&PostParams::default(), &need.review(verb)).await {
            Ok(answer) if answer.status.as_ref().is_some_and(|it| it.allowed) => {}
            Ok(_) => denied.push(*verb),
            Err(error) => {
                let (resource, why) = (need.resource, error_message(&error));
                let text =
                    format!("cannot check whether this account may {verb} {resource}: {why}");
                return Some(Finding::warning(text));
            }
        }
    }
    (!denied.is_empty()).then(|| {
        let text = format!(
            "this account may not {} {}{}: grant it with `kubectl apply -k deploy/`, or as {} does",
            denied.join(" and "),
            need.resource,
            need.namespace
                .map_or_else(String::new, |it| format!(" in the namespace {it}")),
            need.file,
        );
        Finding::new(need.serious, text)
    })
}

impl RbacRequirement {
    fn review(&self, verb: &str) -> SelfSubjectAccessReview {
        let (resource, part) = match self.resource.split_once('/') {
            Some((resource, part)) => (resource, Some(part.to_owned())),
            None => (self.resource, None),
        };
        SelfSubjectAccessReview {
            spec: SelfSubjectAccessReviewSpec {
                resource_attributes: Some(ResourceAttributes {
                    group: Some(self.group.to_owned()),
                    resource: Some(resource.to_owned()),
                    subresource: part,
                    namespace: self.namespace.map(str::to_owned),
                    verb: Some(verb.to_owned()),
                    ..ResourceAttributes::default()
                }),
                ..SelfSubjectAccessReviewSpec::default()
            },
            ..SelfSubjectAccessReview::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use serde::Deserialize;

    use super::*;

    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Role {
        metadata: Metadata,
        rules: Vec<Rule>,
    }

    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Metadata {
        namespace: Option<String>,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Rule {
        api_groups: Vec<String>,
        resources: Vec<String>,
        verbs: Vec<String>,
    }

    #[test]
    fn manifests_grant_exactly_the_required_permissions() {
        for file in BTreeSet::from(REQUIREMENTS.map(|need| need.file)) {
            let needed = REQUIREMENTS.iter().filter(|need| need.file == file);
            let needed = needed.flat_map(|need| {
                let namespace = need.namespace.map(str::to_owned);
                let verbs = need.verbs.iter();
                verbs.map(move |verb| {
                    let what = [need.group, need.resource, verb].map(str::to_owned);
                    (namespace.clone(), what)
                })
            });
            assert_eq!(granted(file), needed.collect(), "{file}");
        }
    }

    /// Returns the namespace, group, resource and verb of each permission in a manifest.
    fn granted(file: &str) -> BTreeSet<(Option<String>, [String; 3])> {
        let path = format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"));
        let text = fs::read_to_string(path).expect("it is there");
        let mut granted = BTreeSet::new();
        for document in text.split("---\n") {
            let role: Role = serde_saphyr::from_str(document).expect("an object");
            for rule in &role.rules {
                for resource in &rule.resources {
                    for verb in &rule.verbs {
                        let namespace = role.metadata.namespace.clone();
                        let what = [&rule.api_groups[0], resource, verb].map(String::clone);
                        assert!(granted.insert((namespace, what)), "{resource} twice");
                    }
                }
            }
        }
        granted
    }
}
