//! Names the custom resources and annotations of other projects that do not carry over.
//!
//! A kind of MetalLB, Calico or Cilium that is not listed here is refused, so that a kind from a
//! later release is never overlooked.

use viaduct_api::finding::{Finding, Verdict};
use viaduct_kubernetes::ListedObject;
use viaduct_model::{GATEWAY_API, NotEnforced};

use super::bgp;
use super::pools::is_pool;
use super::verdicts::{Verdicts, fields, finding, group, items, lists};

/// The kinds that hold only the runtime state of their project.
const STATE: &str = "BlockAffinity CalicoNodeStatus ClusterInformation IPAMBlock IPAMHandle \
    CiliumBGPNodeConfig CiliumEndpoint CiliumEndpointSlice CiliumIdentity CiliumNode \
    ConfigurationState ServiceBGPStatus ServiceL2Status";

/// The kinds whose job a part of Viaduct's configuration does, each with the fix.
const REPLACED: [(&str, &str); 6] = [
    (
        "IPPool CiliumPodIPPool IPAMConfig IPAMConfiguration",
        "set `cluster_prefixes`; pods get addresses from their Node's podCIDRs",
    ),
    (
        "AddressPool CiliumLoadBalancerIPPool",
        "add the ranges to [[load_balancer.pools]] (chart value loadBalancer.pools)",
    ),
    (
        "CiliumL2AnnouncementPolicy",
        "use `layer2` in [load_balancer], which announces every pool",
    ),
    (
        "NetworkSet GlobalNetworkSet Tier",
        "include it in the rewritten policies",
    ),
    (
        "StagedNetworkPolicy StagedGlobalNetworkPolicy StagedKubernetesNetworkPolicy",
        "rewrite it as a policy with the annotation viaduct/audit",
    ),
    (
        "FelixConfiguration KubeControllersConfiguration CiliumNodeConfig",
        "compare it with docs/configuration.md",
    ),
];

/// The prefixes of the annotations with which Calico and Cilium configure Services and Namespaces.
const ANNOTATIONS: [&str; 6] = [
    "cni.projectcalico.org/",
    "projectcalico.org/",
    "io.cilium/",
    "ipam.cilium.io/",
    "lbipam.cilium.io/",
    "service.cilium.io/",
];

const IGNORED: &str = "the object is ignored";

fn project(group: &str) -> Option<&'static str> {
    match group {
        "metallb.io" | "frrk8s.metallb.io" => Some("MetalLB"),
        "projectcalico.org" | "crd.projectcalico.org" => Some("Calico"),
        "cilium.io" => Some("Cilium"),
        _ => None,
    }
}

/// Returns whether a kind configures MetalLB, Calico or Cilium.
pub(super) fn is_configuration(group: &str, kind: &str) -> bool {
    project(group).is_some() && !lists(STATE, kind) && !kind.ends_with("State")
}

/// Adds the findings about other projects' objects. MetalLB's count only if Viaduct replaces it.
pub(super) fn check(verdicts: &mut Verdicts, replaces_metallb: bool) {
    for (index, object) in verdicts.objects().iter().enumerate() {
        let (group, kind) = (group(object), &*object.reference.kind);
        let name = &*object.reference.name.name;
        // Calico derives these Profiles from Namespaces and ServiceAccounts.
        let is_derived = kind == "Profile"
            && ["kns.", "ksa.", "projectcalico-"]
                .iter()
                .any(|it| name.starts_with(it));
        if object.is_accepted {
            for found in annotations(object) {
                verdicts.add(index, found);
            }
        } else if let Some(project) = project(group) {
            let stays = project == "MetalLB" && !replaces_metallb;
            let is_translated = is_pool(object) || bgp::is_translated(object);
            // The reader has reported why it rejects one of Cilium's policies or CIDR groups.
            let is_rejected = project == "Cilium" && !object.refusals.is_empty();
            if is_configuration(group, kind)
                && !is_rejected
                && !stays
                && !is_derived
                && !is_translated
            {
                *verdicts.list(index) = custom_resource(project, object);
            }
        } else if object.refusals.is_empty() && extends_gateway_api(object) {
            let cause = "Viaduct does not read this extension of the Gateway API";
            let fix = "enforce it in the backend, or keep its controller";
            let texts = ["", cause, NotEnforced::EFFECT, fix];
            verdicts.add(index, finding(Verdict::Refused, texts));
        }
    }
}

/// Returns whether an object is a policy that attaches to a Gateway or a route (GEP-713).
fn extends_gateway_api(object: &ListedObject) -> bool {
    let spec = &object.json["spec"];
    let mut targets = items(&spec["targetRefs"]).chain([&spec["targetRef"]]);
    !spec["targetSelectors"].is_null() || targets.any(|it| it["group"] == GATEWAY_API)
}

fn custom_resource(project: &str, object: &ListedObject) -> Vec<Finding> {
    let (kind, spec) = (&*object.reference.kind, &object.json["spec"]);
    let cause = format!("Viaduct does not read {project}'s {kind}");
    let one = |verdict, effect: &str, fix: &str| vec![finding(verdict, ["", &cause, effect, fix])];
    if kind == "L2Advertisement" {
        let set = fields(spec).filter(|(_, value)| items(value).next().is_some());
        let limits = set.map(|(key, _)| {
            let field = format!("spec.{key}");
            let effect = "every pool is announced, by any node, on the underlay interface";
            let fix =
                "check that this is acceptable; docs/load-balancer.md shows how to exclude nodes";
            finding(Verdict::Differs, [&field, &cause, effect, fix])
        });
        return limits.collect();
    }
    if let Some((key, _)) =
        fields(spec).find(|it| it.0.starts_with("wireguardEnabled") && it.1 == true)
    {
        let field = format!("spec.{key}");
        let texts = [
            &field,
            &cause,
            "traffic between nodes is not encrypted by default",
            "move all nodes at once, with encryption on: docs/encryption.md",
        ];
        return vec![finding(Verdict::Refused, texts)];
    }
    if let Some((_, fix)) = REPLACED.iter().find(|it| lists(it.0, kind)) {
        return one(Verdict::Differs, IGNORED, fix);
    }
    let (effect, fix) = match kind {
        _ if kind.ends_with("NetworkPolicy") || kind == "Profile" => (
            NotEnforced::EFFECT,
            "rewrite it as a NetworkPolicy or a ClusterNetworkPolicy",
        ),
        "HostEndpoint" => (
            "no policy protects the node's interface",
            "use a firewall on the host",
        ),
        _ if kind.contains("BGP") || kind == "FRRConfiguration" => (
            IGNORED,
            "write the peers in [bgp]; for learned routes, use `route_table` with BIRD or FRR",
        ),
        _ => (IGNORED, "do without it, or keep its controller"),
    };
    one(Verdict::Refused, effect, fix)
}

fn annotations(object: &ListedObject) -> Vec<Finding> {
    let all = &object.json["metadata"]["annotations"];
    let kind = &*object.reference.kind;
    if kind == "Node" {
        // k3s embeds flannel, and has no ConfigMap for it.
        let key = "flannel.alpha.coreos.com/backend-type";
        let backend = all[key].as_str().filter(|it| *it != "vxlan");
        let field = format!("metadata.annotations[{key}]");
        return Vec::from_iter(backend.map(|it| flannel_backend(&field, it)));
    }
    let keys = fields(all).map(|it| it.0).filter(|key| {
        matches!(kind, "Service" | "Namespace") && ANNOTATIONS.iter().any(|it| key.starts_with(it))
    });
    let found = keys.map(|key| {
        let field = format!("metadata.annotations[{key}]");
        let cause = "Viaduct does not implement this annotation";
        let fix = "remove it; docs/load-balancer.md lists Viaduct's annotations";
        finding(Verdict::Differs, [&field, cause, "it is ignored", fix])
    });
    found.collect()
}

/// Returns the finding for a flannel backend that Viaduct's nodes cannot exchange packets with.
pub(super) fn flannel_backend(field: &str, backend: &str) -> Finding {
    let cause = format!("flannel uses {backend}, not VXLAN with VNI 1 and port 8472");
    let effect = "nodes cannot move one at a time, and Viaduct encrypts only with [encryption]";
    let fix = "switch flannel's backend first, or move all nodes at once";
    finding(Verdict::Refused, [field, &cause, effect, fix])
}
