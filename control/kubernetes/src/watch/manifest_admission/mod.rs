//! Applies the size limits to manifests, and leaves VTEP MACs and podCIDRs to their holders.
//!
//! Manifests do not show which of two claims came first, so the decisions are listed in
//! `NODE.refused-objects`. With gossip, each refusal is also a vote. Where nodes disagree, all refuse
//! the claim with more [`Votes`], and in a tie the younger one.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::mem;
use std::sync::Arc;

use fnv::FnvHasher;
use viaduct_model::{Admission, Cluster};

use crate::manifests::ManifestDirectory;
use crate::refusals::RefusalFile;
use crate::state::ClusterState;

/// The number of nodes that refuse a claim. One that has seen the order outranks all guesses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Votes {
    /// The nodes that saw the claim come second, or have learned that from one that did.
    pub seen: usize,
    /// The nodes that found both claims at their start.
    pub guessed: usize,
}

/// The votes on each refusal, by the FNV-1a hash of its entry.
pub type RefusalVotes = BTreeMap<u64, Votes>;

/// The number of refusals on which a node votes. They fill 15 of a gossip record's 256 parts.
const MAX_VOTES: usize = 500;
/// Starts the file's entry for a refusal that is no guess.
const SEEN: &str = "seen ";

/// An [`Admission`] whose decisions outlive a reboot.
pub(super) struct ManifestAdmission {
    admission: Admission,
    /// Whether the first objects have been read.
    has_started: bool,
    /// The refusals that are no guesses.
    seen: BTreeSet<String>,
    /// This node's last votes. It shares a guess only after it has counted the peers' votes.
    votes: RefusalVotes,
    file: RefusalFile,
}

impl ManifestAdmission {
    /// Call this before the manifests are cached.
    pub(super) fn new(node: String, directory: &ManifestDirectory) -> Self {
        let has_run = directory.cache.as_ref().is_some_and(|it| it.exists());
        let file = directory.refusals.clone().map(RefusalFile::open);
        let file = file.unwrap_or_default();
        let seen = file.claims().iter().filter_map(|it| it.strip_prefix(SEEN));
        let mut admission = Admission::default();
        admission.set_new_node((!has_run).then_some(node));
        Self {
            admission,
            has_started: false,
            seen: seen.map(str::to_owned).collect(),
            votes: RefusalVotes::new(),
            file,
        }
    }

    /// Admits the objects of `state`. `peers` is `None` until gossip has the peers' records.
    pub(super) fn apply(&mut self, state: &mut ClusterState, peers: Option<&RefusalVotes>) {
        let cluster = Arc::make_mut(&mut state.cluster);
        let written = cluster.clone();
        if !mem::replace(&mut self.has_started, true) {
            self.admission.follow(cluster, self.file.claims());
        }
        self.admission.apply(cluster);
        if let Some(peers) = peers {
            let own: BTreeSet<_> = refusals(cluster).map(|it| digest(&it)).collect();
            if !peers.keys().all(|it| own.contains(it)) {
                *cluster = written;
                self.decide_by_votes(cluster, peers);
            }
        }
        let refused: Vec<_> = refusals(cluster).collect();
        let is_seen = |entry: &&String| {
            let votes = peers.map(|it| it.get(&digest(entry)));
            let is_new = !self.file.claims().contains(*entry);
            self.seen.contains(*entry)
                || votes.is_some_and(|it| it.map_or(is_new, |it| it.seen > 0))
        };
        self.seen = refused.iter().filter(is_seen).cloned().collect();
        let votes = refused.iter().filter_map(|entry| {
            let seen = usize::from(self.seen.contains(entry));
            let guessed = 1 - seen;
            (seen > 0 || peers.is_some()).then(|| (digest(entry), Votes { seen, guessed }))
        });
        self.votes = votes.take(MAX_VOTES).collect();
        state.has_guessed_holder =
            peers.is_none() && cluster.refused_nodes().any(|it| !self.seen.contains(&it));
        state.votes.clone_from(&self.votes);

        let seen = self.seen.iter().map(|it| format!("{SEEN}{it}"));
        let entries = seen.chain(refused).chain(self.admission.held_by_nodes());
        self.file.replace(entries.collect());
    }

    /// Admits the objects again, those with the fewest votes first.
    fn decide_by_votes(&mut self, cluster: &mut Cluster, peers: &RefusalVotes) {
        let mut all = peers.clone();
        for (digest, own) in &self.votes {
            let votes = all.entry(*digest).or_default();
            votes.seen += own.seen;
            votes.guessed += own.guessed;
        }
        // All nodes must break a tie in the same way.
        self.admission.set_new_node(None);
        for level in all.values().collect::<BTreeSet<_>>() {
            let must_wait = |entry: &str| all.get(&digest(entry)) >= Some(level);
            self.admission.prefer_others(cluster, must_wait);
        }
        self.admission.apply(cluster);
    }
}

/// Lists Nodes first, so that a namespace's refusals cannot use up their votes.
fn refusals(cluster: &Cluster) -> impl Iterator<Item = String> {
    cluster.refused_nodes().chain(cluster.refused_objects())
}

fn digest(entry: &str) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(entry.as_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests;
