//! Publishes this node's record and `forget` tombstones, and resolves conflicts over its name. A
//! record is a node's signed advertisement of its prefixes or pods.

use std::mem;
use std::time::Duration;

use super::parts::{Announcement, PartLayout};
use super::pod_parts::PodParts;
use super::{Engine, EngineTimer, GossipEvent};
use crate::certificate::Certificate;
use crate::record::{
    FAR_FUTURE, MAX_JUMP, MAX_SECONDS, NodeRecord, RecordContent, RecordError, RecordVersion,
    SignedRecord,
};
use crate::store::{OfferOutcome, StoreError};
use crate::trust::TrustError;
use crate::wire::Member;

/// The delay before this node refutes a gossip record that another agent instance published under
/// this node's name. The delay also limits the rate of refutations.
pub(super) const REFUTE_DELAY: Duration = Duration::from_secs(1);

/// The reason why the `forget` command cannot remove a node from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgetError {
    /// The node is alive, so it would refute the tombstone that announces its removal.
    #[error("it is still reachable: stop it first, or have it leave")]
    Lives,
    /// No record has this node name.
    #[error("no node of this name is known")]
    Unknown,
}

/// Whether this node holds its node name, is contesting the name with another agent instance, or
/// has given the name up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameState {
    Held,
    /// Another agent instance has published a gossip record under this node's name, and this node
    /// has scheduled a refutation of that record.
    Contested,
    /// This node has given up its name to another node that uses the same name, and publishes no
    /// records.
    Yielded,
}

/// Whether this node belongs to the cluster.
#[derive(Debug)]
pub(super) enum Presence {
    Member,
    /// The node has left. It holds back its latest announcement until it joins again.
    Left(Option<Announcement>),
}

/// The version and instance ID of a gossip record that another agent instance published under this
/// node's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConflictingRecord {
    version: RecordVersion,
    instance: u64,
}

impl ConflictingRecord {
    pub(super) fn from_record(record: &NodeRecord) -> Self {
        Self {
            version: record.version,
            instance: record.instance,
        }
    }
}

/// The addresses and prefixes that this node last published in its gossip record. This also holds
/// the record's version and how the content is split over the record's parts.
#[derive(Clone, Debug)]
pub(super) struct OwnRecord {
    /// The addresses and prefixes that this node advertises. `None` if the node has left the
    /// cluster.
    announcement: Option<Announcement>,
    parts: PartLayout,
    version: RecordVersion,
}

impl OwnRecord {
    pub(super) fn announcement(&self) -> Option<Announcement> {
        self.announcement.clone()
    }
}

impl Engine {
    /// Publishes this node's addresses and prefixes, replacing those that it published last.
    ///
    /// # Errors
    /// Fails if they are invalid or too large. The previous ones then stay advertised.
    pub fn announce(&mut self, content: Announcement, now: Duration) -> Result<(), RecordError> {
        if let Presence::Left(withheld) = &mut self.presence {
            *withheld = Some(content);
            return Ok(());
        }
        let (mut content, start) = (content, self.own.is_none());
        if start {
            self.own_claims.started_at = self.clock;
            self.start_tenure(content.gossip);
            self.start_joining(now);
        }
        let queued = self.own_claims.adjust(&mut content, start, self.clock);
        let (version, address) = (self.next_version(), content.gossip);
        self.publish_records(Some(content), version, true, now)?;
        if queued {
            self.schedule_pending_claim_checks(now);
        }
        let me = self.membership.me();
        if me.address.ip().is_unspecified() {
            // The node has sent nothing yet, so no peer knows an earlier address.
            self.set_initial_address(address);
        } else if me.address != address {
            let moved = Member {
                address,
                ..me.clone()
            };
            self.run_swim(now, |foca, wanted| foca.change_identity(moved, wanted));
        }
        Ok(())
    }

    /// Replaces this node's certificate, and republishes its record if the certificate changed.
    ///
    /// # Errors
    /// Fails if the record would be too large, or if the certificate is older than the current one,
    /// which peers would reject. The current certificate then stays in effect.
    pub fn set_certificate(
        &mut self,
        certificate: Option<Certificate>,
        now: Duration,
    ) -> Result<(), StoreError> {
        let issued = |one: &Option<Certificate>| one.as_ref().map(|one| one.claim.issued);
        if certificate.is_some() && issued(&certificate) < issued(&self.certificate) {
            return Err(TrustError::OldCertificate.into());
        }
        let former = std::mem::replace(&mut self.certificate, certificate);
        let announcement = self.own.as_ref().map(|own| own.announcement.clone());
        let Some(announcement) = announcement.filter(|_| former != self.certificate) else {
            return Ok(());
        };
        let result = self.publish_records(announcement, self.next_version(), true, now);
        if result.is_err() {
            self.certificate = former;
        }
        Ok(result?)
    }

    pub(super) fn next_version(&self) -> RecordVersion {
        let incarnation = self.membership.me().incarnation;
        let first = RecordVersion {
            incarnation,
            change: 1,
        };
        self.own.as_ref().map_or(first, |own| RecordVersion {
            change: own.version.change.saturating_add(1),
            ..own.version
        })
    }

    /// Signs the changed datagram-sized parts of this node's record of its prefixes and pods, and
    /// pushes them to peers. If `force_head` is set, the first part is included even if it is
    /// unchanged. If `announcement`, the data to advertise, is `None`, publishes a tombstone.
    pub(super) fn publish_records(
        &mut self,
        announcement: Option<Announcement>,
        version: RecordVersion,
        force_head: bool,
        now: Duration,
    ) -> Result<(), RecordError> {
        let me = self.membership.me();
        let head = NodeRecord {
            name: me.name.clone(),
            part: 0,
            version,
            instance: me.instance,
            started: me.incarnation,
            certificate: self.certificate.clone(),
            content: RecordContent::Gone,
        };
        let mut parts = self
            .own
            .as_ref()
            .map_or_else(PartLayout::default, |own| own.parts.clone());
        let contents = match &announcement {
            Some(announcement) => parts.split(announcement, &head)?,
            None => vec![RecordContent::Gone],
        };
        let pods = self.pods.as_ref().filter(|_| announcement.is_some());
        let pod_contents = pods.into_iter().flat_map(PodParts::contents);
        let mut signed = Vec::new();
        for (part, content) in (0..).zip(contents).chain(pod_contents) {
            let mut record = head.clone();
            (record.part, record.content) = (part, content);
            if part > 0 {
                record.certificate = None;
            } else if let Some(pods) = pods {
                record.declare_pod_parts(pods.count());
            }
            if part == 0 && force_head || !self.is_published(&record) {
                signed.push(SignedRecord::new(&record, &self.cluster, &self.key)?);
            }
        }
        self.own = Some(OwnRecord {
            announcement,
            parts,
            version,
        });
        if self.name_state == NameState::Yielded {
            return Ok(());
        }
        // Store the head first, because it declares which parts are valid. The clock does not limit
        // this node's own incarnation.
        for signed in &signed {
            if let OfferOutcome::Accepted { name, .. } =
                self.store.offer(signed, |_| false, MAX_SECONDS, now)
            {
                self.queue_push(name, true, now);
            }
        }
        Ok(())
    }

    /// Returns whether the store already holds a copy of `record`, which is one datagram-sized part
    /// of this node's signed record of its prefixes and pods. The copy must have the same content,
    /// instance ID and incarnation number.
    fn is_published(&self, record: &NodeRecord) -> bool {
        self.store.get(record.id()).is_some_and(|stored| {
            let stored = &stored.record;
            stored.content == record.content
                && stored.instance == record.instance
                && stored.version.incarnation == record.version.incarnation
        })
    }

    /// Publishes a tombstone for node `name`, which makes all nodes remove their routes to that
    /// node. A node with a different signing key can then use the name.
    ///
    /// # Errors
    /// Fails if the node is alive or unknown.
    pub fn forget(&mut self, name: &str, now: Duration) -> Result<(), ForgetError> {
        let stored = self.store.head(name).ok_or(ForgetError::Unknown)?;
        if name == self.membership.me().name {
            return Err(ForgetError::Lives);
        }
        // A live node with another key is a different node, and the name's original key is lost.
        let lives = (self.liveness).is_alive(name, stored.record.instance, now);
        if lives && !self.diagnostics.has_other_key(name) {
            return Err(ForgetError::Lives);
        }
        let incarnation = stored.record.version.incarnation;
        let record = NodeRecord {
            name: name.to_owned(),
            part: 0,
            version: RecordVersion {
                incarnation,
                change: u64::MAX,
            },
            instance: 0,
            started: 0,
            // The tombstone carries the certificate of its signer, which is this node.
            certificate: self.certificate.clone(),
            content: RecordContent::Forgotten,
        };
        let signed = SignedRecord::new(&record, &self.cluster, &self.key);
        let signed = signed.map_err(|_| ForgetError::Unknown)?;
        self.absence.record_absence(name, now);
        if let OfferOutcome::Accepted { name, .. } =
            self.store.offer(&signed, |_| false, self.clock, now)
        {
            self.queue_push(name, true, now);
        }
        Ok(())
    }

    /// Returns whether this node has left the cluster.
    pub const fn has_left(&self) -> bool {
        matches!(self.presence, Presence::Left(_))
    }

    /// Announces this node again after it has left. Its prefixes may have been reassigned, so its
    /// claims yield to all others.
    ///
    /// # Errors
    /// Fails if the announcement is invalid or too large.
    pub fn join(&mut self, now: Duration) -> Result<(), RecordError> {
        let Presence::Left(withheld) = mem::replace(&mut self.presence, Presence::Member) else {
            return Ok(());
        };
        if let Some(renewed) = foca::Identity::renew(self.membership.me()) {
            self.run_swim(now, |foca, wanted| foca.change_identity(renewed, wanted));
        }
        if let Some(announcement) = withheld {
            self.announce(announcement, now)?;
        }
        self.own_claims.mark_forgotten();
        self.own_claims.reset_comparisons();
        self.start_joining(now);
        self.schedule_pending_claim_checks(now);
        Ok(())
    }

    /// Announces that this node and its pods have left the cluster. The node announces nothing else
    /// until it [joins](Self::join) again.
    pub fn leave(&mut self, now: Duration) {
        if !self.has_left() {
            self.presence = Presence::Left(self.own.as_ref().and_then(OwnRecord::announcement));
        }
        if (self.publish_records(None, self.next_version(), true, now)).is_ok() {
            for _ in 0..2 {
                self.push(now);
            }
        }
        self.run_swim(now, |foca, wanted| foca.leave_cluster(wanted));
    }

    /// Schedules the refutation of a newer gossip record that another agent instance published
    /// under this node's name.
    pub(super) fn schedule_refutation(&mut self, by: ConflictingRecord, now: Duration) {
        self.rival = self.rival.max(Some(by));
        if self.name_state == NameState::Held {
            self.name_state = NameState::Contested;
            self.timers
                .schedule(now + REFUTE_DELAY, EngineTimer::ResolveNameConflict);
        }
    }

    /// Raises the version of this node's gossip record above `stored`. `stored` is the version of a
    /// record that peers hold under this node's name, but that is signed with a different key.
    /// Without the higher version, the peers would ignore this node's record even after the name is
    /// freed. Returns `false` if `stored` is implausibly high.
    pub(super) fn supersede_version(&mut self, stored: RecordVersion, now: Duration) -> bool {
        let Some(own) = self.own.clone().filter(|own| own.version <= stored) else {
            return true;
        };
        let baseline = own.version.incarnation.max(FAR_FUTURE);
        if stored.incarnation > baseline.saturating_add(MAX_JUMP) {
            return false;
        }
        let version = RecordVersion {
            incarnation: stored.incarnation.saturating_add(1),
            change: 1,
        };
        if let Err(error) = self.publish_records(own.announcement, version, true, now) {
            self.events.push(GossipEvent::AnnounceFailed(error));
        }
        true
    }

    /// Raises this node's SWIM incarnation above that of an earlier run at the same address, whose
    /// `record` peers still hold. SWIM keeps only the highest incarnation at each address.
    pub(super) fn supersede_identity(&mut self, record: &NodeRecord, now: Duration) {
        let me = self.membership.me();
        let is_elsewhere =
            matches!(record.content, RecordContent::Here { gossip, .. } if gossip != me.address);
        if !is_elsewhere && record.started >= me.incarnation {
            let raised = Member {
                incarnation: record.started.saturating_add(1),
                ..me.clone()
            };
            self.run_swim(now, |foca, wanted| foca.change_identity(raised, wanted));
        }
    }

    /// Returns whether this node may still have to give up its name, because a live member at
    /// another address has the name and seems senior.
    pub(super) fn may_yield_name(&self) -> bool {
        let me = self.membership.me();
        let mut twins = self.liveness.members_named(&me.name).iter();
        self.name_state != NameState::Yielded
            && twins.any(|it| it.address != me.address && self.is_senior(it))
    }

    /// Resolves a conflict with a newer gossip record that another agent instance published under
    /// this node's name. This node either refutes the record or gives up the name.
    ///
    /// The record comes from another node, or from an earlier run whose incarnation this node has
    /// lost. A live node wins. If both are live, the [senior](super::tenure) one wins.
    pub(super) fn resolve_name_conflict(&mut self, now: Duration) {
        self.name_state = NameState::Held;
        let Some(rival) = self.rival.take() else {
            return;
        };
        let me = self.membership.me().clone();
        let mut twins = self.liveness.members_named(&me.name).iter();
        let twin = twins.find(|m| m.instance == rival.instance).cloned();
        let awaits_tenure = twin.as_ref().is_some_and(|it| self.query_tenure(it));
        if let Some(to) = twin.filter(|it| self.is_senior(it)) {
            if awaits_tenure {
                return self.schedule_refutation(rival, now);
            }
            self.name_state = NameState::Yielded;
            self.liveness.mark_changed(&me.name);
            self.events.push(GossipEvent::Yielded { to });
        } else if let Some(own) = self.own.clone() {
            // The store has already rejected incarnations that are too high to be superseded.
            let version = RecordVersion {
                incarnation: rival.version.incarnation.saturating_add(1),
                change: 1,
            };
            if let Err(error) = self.publish_records(own.announcement, version, true, now) {
                self.events.push(GossipEvent::AnnounceFailed(error));
            }
        }
    }
}
