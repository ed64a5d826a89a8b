//! The handle for querying and controlling the running gossip task.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot, watch};

use super::GossipError;
use super::peers::PeerStatus;
use crate::certificate::Certificate;
use crate::datagram_error::DatagramError;
use crate::engine::{Announcement, ForgetError, OwnRejections};
use crate::keys::{ClusterKeyStatus, KeyChange, KeyError};
use crate::node::GossipNodes;
use crate::pods::{PodGroup, PodsByNode};
use crate::record::RecordError;
use crate::store::StoreError;
use crate::trust::GossipAddresses;
use crate::wire::Member;

/// A snapshot of the gossip task's state, for status reports.
#[derive(Clone, Debug)]
pub struct GossipStatus {
    /// This node's SWIM identity.
    pub me: Member,
    /// The live members, excluding this node.
    pub members: Vec<Member>,
    /// All nodes that have a record, including this one.
    pub nodes: GossipNodes,
    /// The number of datagrams dropped since the start, by reason.
    pub refused: BTreeMap<DatagramError, u64>,
    /// The number of records rejected since the start, by reason.
    pub records_refused: BTreeMap<StoreError, u64>,
    /// The reason why the gossip socket is not bound, with advice for the operator. `None` if the
    /// socket is bound.
    pub problem: Option<String>,
    /// The status of each configured peer.
    pub configured: Vec<PeerStatus>,
    /// The nodes whose records were recently rejected.
    pub refused_records: Vec<RejectedRecordStatus>,
    /// The peers that reject this node's record.
    pub refused_by: OwnRejections,
    /// A peer that does not know this node's cluster key, if this node is the one at fault.
    pub key_rejected_by: Option<SocketAddr>,
    /// The peers with one-way connectivity: this node receives their datagrams, but they do not
    /// receive this node's datagrams.
    pub one_way: Vec<OneWayStatus>,
    /// The names of the members whose record has not arrived, each with the time at which SWIM
    /// reported the member as up.
    pub unrecorded: Vec<(String, Instant)>,
    /// The other node that uses the same name as this node. It is set only if this node has given
    /// up the name to that other node.
    pub yielded: Option<Member>,
    /// Whether this node has a new prefix, and needs a peer's response before it may use it.
    pub awaits_first_peer: bool,
    /// Whether this node has left the cluster.
    pub has_left: bool,
}

/// Details of the recently rejected records that have a given node name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedRecordStatus {
    /// The node name in the record.
    pub node: String,
    /// The peer that last sent the record.
    pub from: SocketAddr,
    /// The reason for the last rejection.
    pub why: StoreError,
    /// The number of rejections.
    pub count: u64,
}

/// A peer with one-way connectivity: this node receives the peer's datagrams, but the peer does not
/// receive this node's datagrams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OneWayStatus {
    /// The node name that the peer claims.
    pub node: String,
    /// The source address of the peer's datagrams.
    pub from: SocketAddr,
    /// The time of the peer's first `Hello`.
    pub since: Instant,
}

#[derive(Debug)]
pub(super) enum GossipCommand {
    Status(oneshot::Sender<GossipStatus>),
    Leave(oneshot::Sender<Result<(), GossipError>>),
    Join(oneshot::Sender<Result<(), GossipError>>),
    Announce(Announcement, oneshot::Sender<Result<(), RecordError>>),
    SetPods(
        Option<Vec<PodGroup>>,
        oneshot::Sender<Result<(), RecordError>>,
    ),
    Certificate(Option<Certificate>, oneshot::Sender<Result<(), StoreError>>),
    Keys(
        KeyChange,
        oneshot::Sender<Result<Vec<ClusterKeyStatus>, KeyError>>,
    ),
    Peers(Vec<(String, u16)>, oneshot::Sender<()>),
    Forget(String, oneshot::Sender<Result<(), ForgetError>>),
}

/// A cloneable handle for querying and controlling the running gossip task.
#[derive(Clone, Debug)]
pub struct GossipHandle {
    pub(super) requests: mpsc::Sender<GossipCommand>,
    pub(super) nodes: watch::Receiver<GossipNodes>,
    pub(super) pods: watch::Receiver<PodsByNode>,
    pub(super) allowed_addresses: watch::Sender<Arc<GossipAddresses>>,
}

impl GossipHandle {
    /// Returns a watch channel with the state of all nodes that have a gossip record. The channel
    /// is updated when a record changes, when a node's reachability changes, and when a node
    /// becomes stale after [`STALE_AFTER`](crate::STALE_AFTER).
    pub fn nodes(&self) -> watch::Receiver<GossipNodes> {
        self.nodes.clone()
    }

    /// Returns a watch of the pods that each node advertises, including the local node. Gossip does
    /// not check that a node owns the pod IPs that it advertises.
    pub fn pods(&self) -> watch::Receiver<PodsByNode> {
        self.pods.clone()
    }

    /// Restricts the addresses at which nodes may gossip.
    pub fn set_allowed_addresses(&self, allowed: &Arc<GossipAddresses>) {
        if !Arc::ptr_eq(&self.allowed_addresses.borrow(), allowed) {
            self.allowed_addresses.send_replace(Arc::clone(allowed));
        }
    }

    /// Returns the current status, or `None` if the gossip task has stopped.
    pub async fn status(&self) -> Option<GossipStatus> {
        let (reply, answer) = oneshot::channel();
        self.requests
            .send(GossipCommand::Status(reply))
            .await
            .ok()?;
        answer.await.ok()
    }

    /// Removes node `name` from the cluster by publishing a tombstone. Returns `None` if the gossip
    /// task has stopped.
    ///
    /// # Errors
    /// Fails if the node is alive or unknown.
    pub async fn forget(&self, name: &str) -> Option<Result<(), ForgetError>> {
        let (reply, answer) = oneshot::channel();
        let request = GossipCommand::Forget(name.to_owned(), reply);
        self.requests.send(request).await.ok()?;
        answer.await.ok()
    }

    /// Applies `change` to this node's cluster keys and their file, and lists the resulting keys.
    /// Returns `None` if the gossip task has stopped.
    ///
    /// # Errors
    /// Fails if the change is invalid, or if the key file cannot be read or written.
    pub async fn keys(&self, change: KeyChange) -> Option<Result<Vec<ClusterKeyStatus>, KeyError>> {
        let (reply, answer) = oneshot::channel();
        self.requests
            .send(GossipCommand::Keys(change, reply))
            .await
            .ok()?;
        answer.await.ok()
    }

    /// Replaces this node's certificate. Returns `None` if the gossip task has stopped.
    ///
    /// # Errors
    /// Fails if the record would be too large, or if the certificate is older than the current one.
    pub async fn set_certificate(
        &self,
        certificate: Option<Certificate>,
    ) -> Option<Result<(), StoreError>> {
        let (reply, answer) = oneshot::channel();
        let request = GossipCommand::Certificate(certificate, reply);
        self.requests.send(request).await.ok()?;
        answer.await.ok()
    }

    /// Publishes this node's addresses and prefixes. Returns `None` if the gossip task has stopped.
    ///
    /// # Errors
    /// Fails if they are invalid or too large. The previous ones then stay advertised.
    pub async fn announce(&self, announcement: Announcement) -> Option<Result<(), RecordError>> {
        let (reply, answer) = oneshot::channel();
        let request = GossipCommand::Announce(announcement, reply);
        self.requests.send(request).await.ok()?;
        answer.await.ok()
    }

    /// Advertises this node's pods, or stops advertising if `pods` is `None`. Returns `None` if the
    /// gossip task has stopped.
    ///
    /// # Errors
    /// Fails if the record is invalid or too large. The previous pods then stay advertised.
    pub async fn set_pods(&self, pods: Option<Vec<PodGroup>>) -> Option<Result<(), RecordError>> {
        let (reply, answer) = oneshot::channel();
        let request = GossipCommand::SetPods(pods, reply);
        self.requests.send(request).await.ok()?;
        answer.await.ok()
    }

    /// Replaces the configured peers, given as hosts and ports. Returns `None` if the gossip task
    /// has stopped.
    pub async fn set_peers(&self, peers: Vec<(String, u16)>) -> Option<()> {
        let (reply, answer) = oneshot::channel();
        let request = GossipCommand::Peers(peers, reply);
        self.requests.send(request).await.ok()?;
        answer.await.ok()
    }

    /// Announces that this node and its pods have left the cluster, and persists that. Returns
    /// `None` if the gossip task has stopped.
    ///
    /// # Errors
    /// Fails if the state directory cannot be written. The node then stays a member.
    pub async fn leave(&self) -> Option<Result<(), GossipError>> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(GossipCommand::Leave(reply)).await.ok()?;
        answer.await.ok()
    }

    /// Undoes [`leave`](Self::leave). Returns `None` if the gossip task has stopped.
    ///
    /// # Errors
    /// Fails if the state directory cannot be written, or if this node's record is invalid.
    pub async fn join(&self) -> Option<Result<(), GossipError>> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(GossipCommand::Join(reply)).await.ok()?;
        answer.await.ok()
    }
}
