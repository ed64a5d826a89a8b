//! Applies the size limits to manifests, and leaves VTEPs and podCIDRs to their holders.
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
use crate::refusals::{RefusalFile, RefusalVotes, Votes};
use crate::state::ClusterState;

/// The number of refusals on which a node votes. They fill 15 of a gossip record's 256 parts.
const MAX_VOTES: usize = 500;

/// The evidence for a refusal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Basis {
    /// Age and names alone.
    Guess,
    /// This node's history, which may have gaps. It outranks the peers' guesses, and then is `Seen`.
    History,
    Seen,
}

impl Basis {
    /// Returns the file's entry for a refusal.
    fn entry(self, refusal: &str) -> String {
        match self {
            Self::Guess => format!("guessed {refusal}"),
            Self::History => refusal.to_owned(),
            Self::Seen => format!("seen {refusal}"),
        }
    }
}

/// An [`Admission`] whose decisions outlive a reboot.
pub(super) struct ManifestAdmission {
    admission: Admission,
    /// Whether the first objects have been read.
    has_started: bool,
    /// This node's last votes. It casts a new one only after it has counted those of its peers.
    votes: RefusalVotes,
    file: RefusalFile,
}

impl ManifestAdmission {
    /// Call this before the manifests are cached.
    pub(super) fn new(node: String, directory: &ManifestDirectory) -> Self {
        let has_run = directory.cache.as_ref().is_some_and(|it| it.exists());
        let mut admission = Admission::default();
        admission.set_new_node((!has_run).then_some(node));
        let file = directory.refusals.clone();
        Self {
            admission,
            has_started: false,
            votes: RefusalVotes::new(),
            file: file.map(RefusalFile::open).unwrap_or_default(),
        }
    }

    /// Returns whether this node votes for each refusal of the `peers`, as seen wherever they do.
    pub(super) fn agrees_with(&self, peers: &RefusalVotes) -> bool {
        peers.iter().all(|(digest, theirs)| {
            let own = self.votes.get(digest);
            own.is_some_and(|own| own.seen > 0 || theirs.seen == 0)
        })
    }

    /// Admits the objects of `state`. `peers` is `None` until gossip has the peers' records.
    pub(super) fn apply(&mut self, state: &mut ClusterState, peers: Option<&RefusalVotes>) {
        let cluster = Arc::make_mut(&mut state.cluster);
        let unadmitted = cluster.clone();
        let is_start = !mem::replace(&mut self.has_started, true);
        if is_start {
            self.admission.follow(cluster, self.file.claims());
        }
        self.admission.apply(cluster);
        let own = refusals(cluster).map(|it| (digest(&it), self.basis(&it, is_start)));
        let own: BTreeMap<_, _> = own.collect();
        if let Some(peers) = peers.filter(|it| !it.keys().all(|it| own.contains_key(it))) {
            *cluster = unadmitted;
            self.decide_by_votes(cluster, &own, peers);
        }

        let mut entries: BTreeSet<_> = self.admission.held_by_nodes().collect();
        self.votes.clear();
        for refusal in refusals(cluster) {
            let digest = digest(&refusal);
            let basis = match (own.get(&digest), peers.map(|it| it.get(&digest))) {
                (_, Some(Some(Votes { seen: 1.., .. }))) | (Some(Basis::History), Some(_)) => {
                    Basis::Seen
                }
                (own, _) => own.copied().unwrap_or(Basis::Guess),
            };
            if (basis == Basis::Seen || peers.is_some()) && self.votes.len() < MAX_VOTES {
                let seen = usize::from(basis == Basis::Seen);
                let guessed = 1 - seen;
                self.votes.insert(digest, Votes { seen, guessed });
            }
            entries.extend([basis.entry(&refusal), refusal]);
        }
        self.file.replace(entries);
        let has_no_vote = |refusal: String| !self.votes.contains_key(&digest(&refusal));
        state.awaits_votes = peers.is_none() && cluster.refused_nodes().any(has_no_vote);
        state.votes.clone_from(&self.votes);
    }

    fn basis(&self, refusal: &str, is_start: bool) -> Basis {
        let recorded = self.file.claims();
        if recorded.contains(&Basis::Seen.entry(refusal)) {
            Basis::Seen
        } else if recorded.contains(&Basis::Guess.entry(refusal)) || is_start && recorded.is_empty()
        {
            Basis::Guess
        } else {
            Basis::History
        }
    }

    /// Admits the objects again, those with the fewest votes first.
    fn decide_by_votes(
        &mut self,
        cluster: &mut Cluster,
        own: &BTreeMap<u64, Basis>,
        peers: &RefusalVotes,
    ) {
        let mut all = peers.clone();
        for (digest, cast) in &self.votes {
            let votes = all.entry(*digest).or_default();
            votes.seen += cast.seen;
            votes.guessed += cast.guessed;
        }
        // This node's history outranks any number of guesses, but no seen vote.
        for (digest, _) in own.iter().filter(|(_, it)| **it == Basis::History) {
            all.entry(*digest).or_default().guessed = usize::MAX;
        }
        // All nodes must break a tie in the same way.
        self.admission.set_new_node(None);
        // Each call admits the objects below one level. They then outrank those that follow.
        for level in all.values().collect::<BTreeSet<_>>() {
            let must_wait = |entry: &str| all.get(&digest(entry)).is_some_and(|it| it >= level);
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
