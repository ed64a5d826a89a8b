//! Builds a matrix that shows which pods can connect to which. The matrix stays readable in a
//! cluster of any size.

use std::collections::BTreeMap;

use viaduct_ir::Protocol;
use viaduct_model::Cluster;

use crate::compiler::compile_for_all_pods;
use crate::pod_groups::{
    EquivalentPods, EvaluatedPodGroup, TooManyPodGroups, can_connect, group_pods,
};

/// The maximum number of pod groups for which a connectivity matrix is built. A pod group is a set
/// of pods that policies treat identically. Comparing more groups would take too long.
const MAX_GROUPS: usize = 600;
/// The port that is checked for a pod that has neither a named container port nor a Service target
/// port.
const PLACEHOLDER_PORT: (Protocol, u16) = (Protocol::Tcp, 1);

/// A cell of the connectivity matrix. It shows whether the source can reach all, some or none of
/// the destination's pods and ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// Every source pod can reach every destination pod on all of its named container ports and
    /// Service target ports. Other ports are not checked.
    All,
    /// Only some ports or some pods are reachable.
    Some,
    /// No source pod can reach any destination pod on its named container ports or Service target
    /// ports.
    None,
}

impl Reachability {
    fn from_verdicts(mut allowed: impl Iterator<Item = bool>) -> Self {
        let first = allowed.next().unwrap_or(true);
        match (allowed.all(|it| it == first), first) {
            (true, true) => Self::All,
            (true, false) => Self::None,
            (false, _) => Self::Some,
        }
    }

    /// Merges two cells into one.
    fn merge(self, other: Self) -> Self {
        if self == other { self } else { Self::Some }
    }
}

/// A connectivity matrix between pod groups or namespaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectivityMatrix {
    /// The name and pod count of each row and column. Each name is the display name of a pod group
    /// or, if there are too many groups, the name of a namespace.
    pub names: Vec<(String, usize)>,
    /// Whether the rows and columns are namespaces.
    pub by_namespace: bool,
    /// One row per source and one column per destination, both in the order of
    /// [`names`](Self::names).
    pub rows: Vec<Vec<Reachability>>,
    /// The number of namespaces that are left out because the matrix has reached its maximum number
    /// of rows.
    pub omitted: usize,
}

/// Builds the cluster's connectivity matrix, with at most `max_rows` rows. The matrix covers only
/// the pods' named ports and the target ports of Services.
///
/// # Errors
/// Returns [`TooManyPodGroups`] if the comparison would take too long.
pub fn matrix(cluster: &Cluster, max_rows: usize) -> Result<ConnectivityMatrix, TooManyPodGroups> {
    let policies = [compile_for_all_pods(cluster)];
    let kinds = group_pods(cluster, &policies);
    if kinds.len() > MAX_GROUPS {
        return Err(TooManyPodGroups);
    }
    let reach =
        |client: &EvaluatedPodGroup<'_, 1>, server: &EvaluatedPodGroup<'_, 1>| {
            // A pod can always reach itself.
            if client.pods == server.pods && client.pods.count == 1 {
                return Reachability::All;
            }
            let any = server.ports.is_empty().then_some(&PLACEHOLDER_PORT);
            let ports = server.ports.iter().chain(any);
            Reachability::from_verdicts(ports.map(|(protocol, port)| {
                can_connect(&policies[0], 0, client, server, *protocol, *port)
            }))
        };
    let by_namespace = kinds.len() > max_rows;
    let mut names = BTreeMap::<String, Vec<&EvaluatedPodGroup<'_, 1>>>::new();
    for kind in &kinds {
        let EquivalentPods { pod, name, .. } = &kind.pods;
        let name = if by_namespace {
            pod.namespace.to_string()
        } else {
            name.to_string()
        };
        names.entry(name).or_default().push(kind);
    }
    let left_out = names.len().saturating_sub(max_rows);
    let shown: Vec<_> = names.into_iter().take(max_rows).collect();
    let rows = shown.iter().map(|(_, clients)| {
        let cells = shown.iter().map(|(_, servers)| {
            let pairs = clients
                .iter()
                .flat_map(|client| servers.iter().map(move |it| (client, it)));
            let all = pairs.map(|(client, server)| reach(client, server));
            all.reduce(Reachability::merge).unwrap_or(Reachability::All)
        });
        cells.collect()
    });
    let count = |kinds: &Vec<&EvaluatedPodGroup<'_, 1>>| kinds.iter().map(|it| it.pods.count).sum();
    Ok(ConnectivityMatrix {
        rows: rows.collect(),
        names: shown
            .iter()
            .map(|(name, kinds)| (name.clone(), count(kinds)))
            .collect(),
        by_namespace,
        omitted: left_out,
    })
}
