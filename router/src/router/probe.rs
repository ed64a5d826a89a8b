//! Injects synthetic frames into the datapath as if a pod had sent them, for diagnostics.

use viaduct_encap::ethernet::Ethernet;
use viaduct_fib::InterfaceId;

use super::Router;
use crate::error::RouterError;

impl Router {
    /// Runs the pod's tc program once on `frame`, and returns the frame that the program would
    /// send on the underlay. Returns `None` if the program does not send the frame there itself.
    /// The traffic counters include this run, so the caller must actually send the returned packet.
    ///
    /// # Errors
    /// Fails if the kernel cannot test-run the program.
    pub fn test_run_pod_program(
        &mut self,
        interface: InterfaceId,
        frame: &[u8],
    ) -> Result<Option<Vec<u8>>, RouterError> {
        let Some(ifindex) = self.attached(interface).map(|it| it.ifindex) else {
            return Ok(None);
        };
        let sent = self.programs.test_run_pod(ifindex, frame)?;
        // A frame that is redirected to the VXLAN device has that device's MAC.
        let own = self
            .attached(InterfaceId::UNDERLAY)
            .and_then(|it| it.own_mac);
        Ok(sent.filter(|it| Ethernet::parse(it).is_some_and(|header| Some(header.source) == own)))
    }
}
