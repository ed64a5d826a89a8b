//! Moves a running pod into or out of AF_XDP mode. Its tc programs stay attached, because they
//! enforce its policies.

use viaduct_fib::InterfaceId;

use super::Router;
use super::attached::AttachedInterface;
use crate::bpf::attach::AttachPoint;
use crate::error::RouterError;
use crate::worker::InterfaceQueues;

impl Router {
    /// Changes [`PodAttachment::af_xdp`](super::PodAttachment::af_xdp) for an attached pod. If XDP
    /// fails, the pod stays at tc, with the error as its reason.
    ///
    /// # Errors
    /// Fails if a worker or an eBPF map cannot be updated.
    pub fn set_af_xdp(&mut self, interface: InterfaceId, af_xdp: bool) -> Result<(), RouterError> {
        let Some(mut current) = self
            .attached(interface)
            .filter(|_| self.options.fast_path)
            .cloned()
        else {
            return Ok(());
        };
        if let Some(pod) = &mut current.pod {
            pod.af_xdp = af_xdp;
        }
        self.rebase_bypassed_veth(interface);
        let mut at_tc =
            AttachedInterface::at_tc(&current.interface, current.ifindex, current.pod.clone());
        if af_xdp && !current.has_sockets() {
            current.first_worker = self.worker_with_fewest_pods();
            match self.add_sockets(interface, &mut current) {
                Ok(()) => return Ok(()),
                Err(error) => at_tc.reason = Some(error.to_string()),
            }
        } else if af_xdp {
            return Ok(());
        }
        let unmarked = self.programs.fast_path.set_has_sockets(interface, false);
        self.programs.detach_at((AttachPoint::Xdp, current.ifindex));
        self.remove_sockets(interface, &current);
        self.record_attached(interface, &at_tc);
        let links = self
            .workers
            .iter()
            .map(|_| Box::new(InterfaceQueues::via_upcall(interface)));
        let links = links.collect();
        unmarked.and(self.register(interface, &at_tc, links))
    }

    fn add_sockets(
        &mut self,
        interface: InterfaceId,
        attached: &mut AttachedInterface,
    ) -> Result<(), RouterError> {
        let links = self.bind_sockets(interface, attached, None)?;
        self.register(interface, attached, links)?;
        self.attach_xdp_program(attached)?;
        self.record_attached(interface, attached);
        self.start_admitting(interface)
    }
}
