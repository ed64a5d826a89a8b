//! Reads the state of the simulated nodes, and checks that they have converged.

use std::collections::BTreeSet;
use std::sync::Arc;

use viaduct_gossip::{
    Engine, MAX_DATAGRAM, NameHash, NodePods, NodeSnapshot, RecordContent, TableKind,
};

use super::{SimNetwork, content};

impl SimNetwork {
    /// Returns the pods of node `of`, as known to node `by`.
    pub fn pods(&self, by: usize, of: usize) -> NodePods {
        let engine = self.nodes[by].engine.as_ref().expect("it runs");
        engine.store().pods(&self.nodes[of].name)
    }

    /// Returns whether pod records have converged. Each node that advertises pods must know the
    /// pods of all running nodes, and each node that does not advertise pods must know no pods. A
    /// pod record is a signed list of some of a node's pods.
    pub fn pods_converged(&self) -> bool {
        let advertised = |node: usize| -> NodePods {
            let groups = self.nodes[node].pods.iter().flatten();
            let each = groups.flat_map(|it| it.addresses.iter().map(move |at| (*at, it)));
            each.map(|(at, it)| (at, Arc::new(it.identity.clone())))
                .collect()
        };
        let all: Vec<_> = self
            .live()
            .map(|(node, _)| (node, advertised(node)))
            .collect();
        self.live().all(|(by, engine)| {
            if self.nodes[by].pods.is_none() {
                return engine.store().table(TableKind::Pods).is_empty();
            }
            all.iter().all(|(of, pods)| self.pods(by, *of) == *pods)
        })
    }

    /// Returns the node that `observer` sees as the winner among the competing prefix `claims`.
    /// The oldest claim wins.
    pub fn owner(&self, observer: usize, claims: &[(usize, &str)]) -> Option<usize> {
        let engine = self.nodes[observer].engine.as_ref().expect("it runs");
        let rank = |(node, prefix): &(usize, &str)| {
            let name = &self.nodes[*node].name;
            let known = engine.node(name, self.clock(observer));
            let known = known.filter(|it| !it.is_pending)?;
            let age = known.ages.get(&(1, prefix.parse().expect("a prefix")))?;
            Some((*age, name.clone(), *node))
        };
        claims.iter().filter_map(rank).min().map(|(.., node)| node)
    }

    /// Returns the number of prefixes of node `of`, as known to node `by`.
    pub fn prefixes(&self, by: usize, of: usize) -> usize {
        let engine = self.nodes[by].engine.as_ref().expect("it runs");
        let known = engine.node(&self.nodes[of].name, self.clock(by));
        let networks = known.iter().flat_map(|known| known.record.networks());
        networks.map(|network| network.prefixes.len()).sum()
    }

    /// Returns the state of node `of`, as known to node `by`.
    pub fn snapshot(&self, by: usize, of: usize) -> NodeSnapshot {
        let engine = self.nodes[by].engine.as_ref().expect("it runs");
        let known = engine.node(&self.nodes[of].name, self.clock(by));
        known.expect("it has said something")
    }

    /// Returns whether `node` finds that the cluster rejects it, which makes it unready.
    pub fn is_excluded(&self, node: usize) -> bool {
        let engine = self.nodes[node].engine.as_ref().expect("it runs");
        engine.own_rejections(self.clock(node)).is_excluded
    }

    /// Returns whether `node` is still waiting for the cluster's records.
    pub fn is_joining(&self, node: usize) -> bool {
        let engine = self.nodes[node].engine.as_ref();
        engine.expect("it runs").is_joining()
    }

    fn live(&self) -> impl Iterator<Item = (usize, &Engine)> {
        let engines = self.nodes.iter().enumerate();
        engines.filter_map(|(n, node)| Some((n, node.engine.as_ref()?)))
    }

    /// Returns whether all running nodes have the same node records.
    pub fn agree(&self) -> bool {
        let mut digests = self
            .live()
            .map(|(_, engine)| engine.store().table(TableKind::Nodes).digest());
        let first = digests.next();
        digests.all(|digest| Some(digest) == first)
    }

    /// Returns the number of running nodes that lack the latest record of `node`.
    pub fn count_lagging(&self, node: usize) -> usize {
        let name = NameHash::of(&self.nodes[node].name);
        let version = |engine: &Engine| engine.store().get(name).map(|held| held.record.version);
        let latest = version(self.nodes[node].engine.as_ref().expect("it runs"));
        let lacks = |engine: &Engine| version(engine) < latest;
        self.live().filter(|(_, engine)| lacks(engine)).count()
    }

    pub fn show(&self) {
        for (n, engine) in self.live() {
            let all: Vec<_> = engine
                .store()
                .iter()
                .map(|h| (h.record.name.clone(), h.record.version, h.record.instance))
                .collect();
            println!(
                "{n}: me {:?} members {} {all:?}",
                engine.member(),
                engine.membership.members().count()
            );
        }
    }

    /// Returns the number of other live members that each running node sees.
    pub fn members(&self) -> Vec<usize> {
        self.live()
            .map(|(_, engine)| engine.membership.count())
            .collect()
    }

    /// Asserts the invariants of a converged cluster. If an assertion fails, its message includes
    /// the text `what`.
    pub fn check(&self, what: &str) {
        assert!(
            self.longest <= MAX_DATAGRAM,
            "{what}: {} bytes",
            self.longest
        );
        let names: BTreeSet<_> = self.live().map(|(n, _)| &self.nodes[n].name).collect();
        if names.len() == self.live().count() {
            for (node, engine) in self.live() {
                assert!(
                    self.count_lagging(node) == 0,
                    "{what}: not all know what node {node} said last"
                );
                let own = engine.store().get(NameHash::of(&self.nodes[node].name));
                let mut own = own.expect("its own").record.content.clone();
                if let RecordContent::Here { networks, .. } = &mut own {
                    // VNI 0 only carries the number of pod parts.
                    networks.retain(|it| it.vni != 0);
                }
                let announcement = content(node, self.address_of(node), self.nodes[node].changes);
                let expected = RecordContent::Here {
                    gossip: announcement.gossip,
                    vteps: announcement.vteps,
                    parts: 1,
                    networks: announcement.networks,
                };
                assert!(
                    own == expected || own == RecordContent::Gone,
                    "{what}: {own:?}"
                );
            }
        }
        assert!(self.agree(), "{what}: nodes hold different records");
    }
}
