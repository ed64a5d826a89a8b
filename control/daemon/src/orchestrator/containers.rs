//! Attaches and detaches containers. Queued requests are batched into one change, because many
//! arrive at once when a node starts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use tokio::sync::oneshot;
use viaduct_cni::protocol::AttachmentId;
use viaduct_config::Endpoint;
use viaduct_netlink::{Kernel, KernelError};
use viaduct_reconciler::InterfaceState;

use super::Orchestrator;
use super::handle::{ChangeReplySender, ContainerRequest};
use crate::state::checkpoint::ContainerRecord;

/// A container that is waiting to be attached to the network, and the channel on which the result
/// of attaching it is sent.
struct PendingAttach {
    container: Arc<(Endpoint, ContainerRecord)>,
    reply: ChangeReplySender,
}

/// How long a container's record is kept after the container's interface has disappeared, so that
/// the container runtime has time to send a CNI DEL.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// How long after the start a restored container gets no grace period. The plugin completes a DEL
/// by itself while the agent has no control socket, and the runtime does not repeat it.
pub(super) const STARTUP_WINDOW: Duration = Duration::from_secs(5);

impl Orchestrator {
    /// Removes the record of each container whose interface is gone and for which no CNI DEL has
    /// arrived.
    pub(super) async fn reap_orphaned_containers(&mut self) {
        let status = self.status.get();
        let mut missing = Vec::new();
        for (_, ContainerRecord { id, attached, .. }) in self.inputs.desired.containers() {
            let mut interfaces = status.interfaces.iter();
            let interface =
                interfaces.find(|interface| interface.interface == attached.host_interface);
            if interface
                .is_some_and(|interface| matches!(interface.state, InterfaceState::Down { .. }))
                && is_interface_gone(&attached.host_interface).await
            {
                missing.push(id.clone());
            }
        }
        self.orphaned.retain(|id, _| missing.contains(id));
        for id in missing {
            let since = *self.orphaned.entry(id.clone()).or_insert_with(Instant::now);
            let was_deleted = self.restored.get(&id).is_some_and(|until| since < *until);
            if was_deleted || since.elapsed() >= ORPHAN_GRACE_PERIOD {
                tracing::info!(%id, "released: its interface is gone, and the runtime sent no DEL");
                let (reply, _) = oneshot::channel();
                self.apply_container_requests(vec![(ContainerRequest::Detach(id), reply)])
                    .await;
            }
        }
    }

    /// Applies a batch of requests to attach or detach containers as one change. If the batch
    /// fails, retries each request separately.
    pub(super) async fn apply_container_requests(
        &mut self,
        requests: Vec<(ContainerRequest, ChangeReplySender)>,
    ) {
        let alone = requests.len() == 1;
        let mut detaching = Vec::new();
        let mut attaching = Vec::new();
        for (request, reply) in requests {
            match request {
                ContainerRequest::Detach(id) => detaching.push((id, reply)),
                ContainerRequest::Attach(container) => {
                    attaching.push(PendingAttach { container, reply });
                }
            }
        }
        let ids: Vec<AttachmentId> = detaching.iter().map(|(id, _)| id.clone()).collect();
        let mut change = self.inputs.desired.without_containers(&ids, since_boot());
        let mut accepted = Vec::new();
        for PendingAttach { container, reply } in attaching {
            let (endpoint, record) = container.as_ref().clone();
            match change.with_container(endpoint, record).await {
                Ok(next) => {
                    change = next;
                    accepted.push(PendingAttach { container, reply });
                }
                Err(error) => drop(reply.send(Err(error))),
            }
        }
        match Box::pin(self.validate_and_apply(change)).await {
            Ok(()) => {
                self.save();
                let connected = Box::pin(self.confirm_attachments(accepted)).await;
                let gone = detaching.into_iter().map(|(_, reply)| (reply, Ok(())));
                for (reply, done) in connected.into_iter().chain(gone) {
                    // The change stays even if the client has disconnected.
                    let _ = reply.send(done);
                }
            }
            Err(error) if alone => {
                let replies = accepted.into_iter().map(|it| it.reply);
                let mut replies = replies.chain(detaching.into_iter().map(|(_, reply)| reply));
                if let Some(reply) = replies.next() {
                    let _ = reply.send(Err(error));
                }
            }
            Err(_) => {
                let leaving = detaching.into_iter();
                let leaving = leaving.map(|(id, reply)| (ContainerRequest::Detach(id), reply));
                let coming = accepted.into_iter();
                let coming = coming.map(|it| (ContainerRequest::Attach(it.container), it.reply));
                for wish in leaving.chain(coming) {
                    Box::pin(self.apply_container_requests(vec![wish])).await;
                }
            }
        }
    }

    /// Checks that each new container's interface is up, and that the container's record has been
    /// written to the checkpoint file. Detaches the containers that fail the check. Returns the
    /// result for every container.
    async fn confirm_attachments(
        &mut self,
        attaching: Vec<PendingAttach>,
    ) -> Vec<(ChangeReplySender, anyhow::Result<()>)> {
        let unsaved = self.published.borrow().unsaved.clone();
        let status = self.status.get();
        let mut failed = Vec::new();
        let mut done = Vec::new();
        for PendingAttach { container, reply } in attaching {
            let (endpoint, ContainerRecord { id, .. }) = &*container;
            let mut interfaces = status.interfaces.iter();
            let interface = interfaces.find(|interface| interface.interface == endpoint.interface);
            let problem = match interface.map(|interface| &interface.state) {
                Some(InterfaceState::Up | InterfaceState::Kernel { .. }) => {
                    unsaved.as_deref().map(str::to_owned)
                }
                Some(InterfaceState::Down { reason, .. }) => Some(reason.clone()),
                None => Some("the agent has no pod interface for it".to_owned()),
            };
            if problem.is_some() {
                failed.push(id.clone());
            }
            done.push((reply, problem.map_or(Ok(()), |why| Err(anyhow!(why)))));
        }
        if !failed.is_empty() {
            let change = self
                .inputs
                .desired
                .without_containers(&failed, since_boot());
            if let Err(error) = self.apply_change(change).await {
                tracing::error!(
                    "cannot roll back failed ADDs; their interfaces may still be attached: \
                     {error:#}"
                );
            }
            self.save();
        }
        done
    }
}

/// Returns `true` only if the kernel confirms that the interface does not exist.
pub(crate) async fn is_interface_gone(interface: &str) -> bool {
    match Kernel::open() {
        Ok(kernel) => matches!(
            kernel.link_by_name(interface).await,
            Err(KernelError::NoSuchInterface { .. })
        ),
        Err(_) => false,
    }
}

/// Returns the seconds since boot, including time spent suspended.
pub(crate) fn since_boot() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    now.map_or(0, |now| now.tv_sec().unsigned_abs())
}
