//! Caches a filtered subset of a cluster's pods. A cluster can have 100,000 pods, of which only a
//! few matter to any one node.

use std::sync::Arc;

use viaduct_ir::changes;

use crate::object::{ObjectName, Objects};
use crate::pod::Pod;

/// The pods that match a predicate, maintained incrementally. An update visits only the pods that
/// changed.
#[derive(Clone, Debug, Default)]
pub struct PodSubset {
    /// All pods as of the last update.
    seen: Objects<ObjectName, Pod>,
    matching: Objects<ObjectName, Pod>,
}

impl PodSubset {
    /// Applies a new snapshot of all pods, and returns whether the subset changed. The predicate
    /// must be the same on every call.
    pub fn update(
        &mut self,
        pods: &Objects<ObjectName, Pod>,
        predicate: impl Fn(&Pod) -> bool,
    ) -> bool {
        let before = std::mem::replace(&mut self.seen, pods.clone());
        let mut changed = false;
        for (name, _, pod) in changes(&before, pods) {
            changed |= match pod.filter(|pod| predicate(pod)) {
                Some(pod) => {
                    self.matching.insert(name.clone(), Arc::clone(pod));
                    true
                }
                None => self.matching.remove(name).is_some(),
            };
        }
        changed
    }

    /// Returns the pods that match the predicate.
    #[must_use]
    pub const fn matching(&self) -> &Objects<ObjectName, Pod> {
        &self.matching
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn incremental_update_matches_full_scan() {
        let mut rng = StdRng::seed_from_u64(3);
        let mut here = PodSubset::default();
        let mut pods = Objects::<ObjectName, Pod>::new();
        let is_here = |pod: &Pod| pod.is_on("a") && !pod.host_network;
        let mut unchanged = 0;
        for _ in 0..2_000 {
            for _ in 0..rng.random_range(0..4) {
                let name = ObjectName {
                    namespace: "shop".into(),
                    name: rng.random_range(0..200).to_string().into(),
                };
                let nodes = [None, Some("a"), Some("b"), Some("c"), Some("d")];
                let pod = Pod {
                    node: nodes[rng.random_range(0..nodes.len())].map(Into::into),
                    host_network: rng.random(),
                    ..Pod::default()
                };
                if rng.random() {
                    pods.insert(name, pod.into());
                } else {
                    pods.remove(&name);
                }
            }
            let before = here.matching().clone();
            let changed = here.update(&pods, is_here);
            let anew = pods.iter().filter(|(_, pod)| is_here(pod));
            assert!(here.matching().iter().eq(anew));
            assert_eq!(changed, before != *here.matching());
            unchanged += u32::from(!changed);
        }
        assert!((500..1_900).contains(&unchanged), "{unchanged}");
    }
}
