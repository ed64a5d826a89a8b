//! Checks that the cluster's Nodes have usable podCIDRs.

use ipnet::IpNet;
use viaduct_api::finding::Finding;
use viaduct_model::{Node, Objects};

use super::ClusterExpectations;

/// The maximum number of items that one problem report lists by name. The remaining items are only
/// counted.
const MAX_NAMED: usize = 5;

type Nodes = Objects<String, Node>;

/// Returns the problems with the cluster's Nodes.
pub(super) fn findings(nodes: &Nodes, expected: &ClusterExpectations) -> Vec<Finding> {
    let mut all = Vec::new();
    all.extend(check_local_node(nodes, &expected.node));
    all.extend(check_missing_cidrs(nodes));
    if !expected.cluster_prefixes.is_empty() {
        all.extend(check_cluster_cidrs(nodes, &expected.cluster_prefixes));
    }
    all.extend(check_overlaps(nodes));
    all.extend(check_invalid_entries(nodes));
    if !expected.flannel {
        all.extend(check_flannel_nodes(nodes));
    }
    all
}

/// Joins the first few `names` into text for a message, followed by the number of names that were
/// left out.
fn summarize_names(names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<_> = names.into_iter().collect();
    let more = names.len().saturating_sub(MAX_NAMED);
    let first = names[..names.len().min(MAX_NAMED)].join(", ");
    match more {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn check_local_node(nodes: &Nodes, name: &str) -> Option<Finding> {
    let others = || match nodes.len() {
        0 => "the cluster has none yet".to_owned(),
        _ => format!("the cluster has {}", summarize_names(nodes.keys().cloned())),
    };
    (!nodes.contains_key(name)).then(|| {
        Finding::error(format!(
            "there is no Node object {name} to read this node's podCIDRs from: set NODE_NAME, or \
             `name` in [node], to the object's name; {}",
            others()
        ))
    })
}

fn check_missing_cidrs(nodes: &Nodes) -> Option<Finding> {
    let without = nodes.iter().filter(|(_, node)| node.prefixes.is_empty());
    let without: Vec<_> = without.map(|(name, _)| name.clone()).collect();
    (!without.is_empty()).then(|| {
        Finding::error(format!(
            "{} of {} nodes have no podCIDR ({}): start kube-controller-manager with --allocate-node-cidrs and --cluster-cidr \
             (podSubnet of kubeadm)",
            without.len(),
            nodes.len(),
            summarize_names(without)
        ))
    })
}

fn prefixes(nodes: &Nodes) -> impl Iterator<Item = (IpNet, &str)> {
    nodes.iter().flat_map(|(name, node)| {
        let prefixes = node.prefixes.iter();
        prefixes.map(move |prefix| (*prefix, &name[..]))
    })
}

fn check_cluster_cidrs(nodes: &Nodes, cluster: &[IpNet]) -> Option<Finding> {
    let inside = |prefix: &IpNet| cluster.iter().any(|one| one.contains(prefix));
    let outside = prefixes(nodes).filter(|(prefix, _)| !inside(prefix));
    let outside: Vec<_> = outside
        .map(|(prefix, name)| format!("{prefix} of {name}"))
        .collect();
    (!outside.is_empty()).then(|| {
        Finding::error(format!(
            "podCIDRs lie outside `cluster_prefixes`: {}; set that to the prefixes of all pods (--cluster-cidr of \
             kube-controller-manager, podSubnet of kubeadm)",
            summarize_names(outside)
        ))
    })
}

fn check_overlaps(nodes: &Nodes) -> Option<Finding> {
    let mut all: Vec<_> = prefixes(nodes).collect();
    // Two CIDRs are either nested or disjoint, so a wider one sorts directly before those that it
    // contains.
    all.sort_unstable_by_key(|(prefix, _)| (prefix.network(), prefix.prefix_len()));
    let mut widest: Option<(IpNet, &str)> = None;
    let mut found = Vec::new();
    for (prefix, name) in all {
        match widest {
            Some((wider, other)) if wider.contains(&prefix) => {
                found.push(format!("{prefix} of {name} and {wider} of {other}"));
            }
            _ => widest = Some((prefix, name)),
        }
    }
    (!found.is_empty()).then(|| {
        Finding::error(format!(
            "podCIDRs overlap, and only the older node receives its pods' traffic: {}; delete the \
             newer Node object (kubectl delete node) and restart its kubelet to get a new podCIDR",
            summarize_names(found)
        ))
    })
}

fn check_invalid_entries(nodes: &Nodes) -> Option<Finding> {
    let all = nodes.iter().flat_map(|(name, node)| {
        let mistakes = node.mistakes.iter();
        mistakes.map(move |it| format!("{} of {name} ({})", it.what, it.why))
    });
    let all: Vec<_> = all.collect();
    (!all.is_empty()).then(|| {
        Finding::warning(format!(
            "invalid fields of Node objects are ignored: {}; correct them with kubectl edit node",
            summarize_names(all)
        ))
    })
}

fn check_flannel_nodes(nodes: &Nodes) -> Option<Finding> {
    let flannels = nodes.iter().filter(|(_, node)| node.flannel);
    let flannels: Vec<_> = flannels.map(|(name, _)| name.clone()).collect();
    (!flannels.is_empty()).then(|| {
        Finding::warning(format!(
            "{} nodes run flannel ({}), and would not discover this node: set `flannel = true` in \
             [kubernetes] (chart value flannelMigration.enabled) until all are migrated \
             (docs/migrate.md)",
            flannels.len(),
            summarize_names(flannels)
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use viaduct_model::InvalidField;

    use super::*;

    fn expected(node: &str) -> ClusterExpectations {
        ClusterExpectations {
            node: node.to_owned(),
            cluster_prefixes: ["10.244.0.0/16", "fd00:10:244::/48"]
                .map(|it| it.parse().expect("a prefix"))
                .to_vec(),
            flannel: false,
            services: false,
            load_balancer: false,
            policies: false,
            apis: Vec::new(),
        }
    }

    fn nodes(all: &[(&str, &[&str])]) -> Nodes {
        let node = |prefixes: &[&str]| Node {
            prefixes: (prefixes.iter().map(|it| it.parse().expect("a prefix"))).collect(),
            ..Node::default()
        };
        all.iter()
            .map(|(name, prefixes)| ((*name).to_owned(), Arc::new(node(prefixes))))
            .collect()
    }

    const VALID_NODES: [(&str, &[&str]); 2] = [
        ("a", &["10.244.1.0/24", "fd00:10:244:1::/64"]),
        ("b", &["10.244.2.0/24", "fd00:10:244:2::/64"]),
    ];

    #[test]
    fn each_fault_is_one_finding() {
        assert_eq!(findings(&nodes(&VALID_NODES), &expected("a")), []);
        for (name, prefixes, words) in [
            ("c", &[][..], "1 of 3 nodes have no podCIDR (c)"),
            ("c", &["10.245.1.0/24"], "10.245.1.0/24 of c"),
            (
                "c",
                &["10.244.2.0/24"],
                "10.244.2.0/24 of c and 10.244.2.0/24 of b",
            ),
            (
                "c",
                &["10.244.0.0/22"],
                "10.244.1.0/24 of a and 10.244.0.0/22 of c",
            ),
            (
                "c",
                &["fd00:10:244:2:8000::/65"],
                "and fd00:10:244:2::/64 of b",
            ),
        ] {
            let all = nodes(&[&VALID_NODES[..], &[(name, prefixes)]].concat());
            let found = findings(&all, &expected("a"));
            let [finding] = &found[..] else {
                panic!("{words}: {found:?}");
            };
            assert!(
                finding.is_error() && finding.cause.contains(words),
                "{finding:?}"
            );
        }
        let found = findings(&nodes(&VALID_NODES), &expected("workstation"));
        assert!(
            matches!(&found[..], [it] if it.is_error() && it.cause.contains("the cluster has a, b"))
        );
    }

    #[test]
    fn flannel_nodes_and_invalid_entries_are_minor() {
        let mut all = nodes(&VALID_NODES);
        let odd = Node {
            flannel: true,
            mistakes: vec![InvalidField {
                what: "the annotation x".to_owned(),
                why: "it is odd".to_owned(),
            }],
            ..Node::clone(&all["b"])
        };
        all.insert("b".to_owned(), Arc::new(odd));
        let found = findings(&all, &expected("a"));
        assert!(
            found.len() == 2 && found.iter().all(|it| !it.is_error()),
            "{found:?}"
        );
        let many = (0..9).map(|it| it.to_string());
        assert_eq!(summarize_names(many), "0, 1, 2, 3, 4 and 4 more");
    }
}
