//! Builds the status page's matrix that shows which pods are allowed to connect to which other
//! pods.

use viaduct_api::policy::{self as api, MatrixGroup, PolicyMatrix};
use viaduct_model::Cluster;
use viaduct_policy::{Reachability, matrix as of_cluster};

/// The maximum number of rows, to keep the matrix readable.
const MAX_ROWS: usize = 24;

/// Builds the connectivity matrix between groups of pods.
///
/// # Errors
/// Fails if the cluster has too many distinct kinds of pods.
pub(crate) fn matrix(cluster: &Cluster) -> anyhow::Result<PolicyMatrix> {
    let found = of_cluster(cluster, MAX_ROWS)?;
    let names = found.names.into_iter();
    let groups = names.map(|(name, pods)| MatrixGroup { name, pods });
    let cell = |reach: &Reachability| match reach {
        Reachability::All => api::Reachability::All,
        Reachability::Some => api::Reachability::Some,
        Reachability::None => api::Reachability::None,
    };
    let rows = found.rows.iter().map(|row| row.iter().map(cell).collect());
    Ok(PolicyMatrix {
        groups: groups.collect(),
        rows: rows.collect(),
        by_namespace: found.by_namespace,
        omitted: found.omitted,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECTS: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: web-1, namespace: shop, labels: {app: web}}, status: {podIP: 10.0.0.1}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web-2, namespace: shop, labels: {app: web}}, status: {podIP: 10.0.0.2}}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop, labels: {app: db}}
spec: {containers: [{ports: [{name: sql, containerPort: 5432}, {name: metrics, containerPort: 9000}]}]}
status: {podIP: 10.0.0.3}
---
{apiVersion: v1, kind: Pod, metadata: {name: job, namespace: other}, status: {podIP: 10.0.0.4}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {}}], ports: [{port: sql}]}]
";

    #[test]
    fn matrix_groups_by_namespace_when_pods_do_not_fit() {
        let cluster = viaduct_kubernetes::decode_manifest(OBJECTS).expect("sound");
        let table = matrix(&cluster).expect("few pods");
        let groups = [
            ("other/job", 1),
            ("shop/db", 1),
            ("shop: app=web (2 pods)", 2),
        ];
        let groups = groups.map(|(name, pods)| MatrixGroup {
            name: name.to_owned(),
            pods,
        });
        assert_eq!(table.groups, groups);
        let (all, some, none) = (
            api::Reachability::All,
            api::Reachability::Some,
            api::Reachability::None,
        );
        assert_eq!(
            table.rows,
            [[all, none, all], [all, all, all], [all, some, all]]
        );
        let (all, some) = (Reachability::All, Reachability::Some);
        let found = of_cluster(&cluster, 2).expect("few pods");
        assert!(found.by_namespace && found.omitted == 0);
        assert_eq!(found.rows, [[all, some], [all, some]]);
        let found = of_cluster(&cluster, 1).expect("few pods");
        assert_eq!(
            (&found.names[..], found.omitted),
            (&[("other".to_owned(), 1)][..], 1)
        );
    }
}
