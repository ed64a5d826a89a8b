//! Creates the workers' upcall veths.

use std::io;
use std::thread;

use aya::programs::links::FdLink;

use super::Router;
use super::xsk_binding::{UNDERLAY_RING, first_xsk_slot};
use crate::bpf::{BpfDatapath, UpcallEntry, XdpMode};
use crate::error::{RouterError, describe_os_error};
use crate::upcall::{UpcallNamespace, UpcallPair, bring_up, create_pair};
use crate::worker::{PortQueues, upcall_port_id};
use crate::xsk::{FillDepth, FrameArena, FrameId, MAX_DEPTH, RingSizes, Umem, Xsk};

/// A newly created upcall veth, which passes packets between the tc programs and a worker. The
/// struct also holds the veth's AF_XDP socket and the BPF links of the programs attached to the
/// veth.
pub(super) struct NewUpcallVeth {
    pair: UpcallPair,
    xsk: Xsk,
    links: Vec<FdLink>,
}

/// Runs `work` on a separate thread, which may leave the host's network namespace.
pub(super) fn on_own_thread<T: Send>(
    work: impl FnOnce() -> Result<T, RouterError> + Send,
) -> Result<T, RouterError> {
    let panicked = |_| RouterError::new("cannot prepare the workers", "a thread panicked");
    thread::scope(|scope| scope.spawn(work).join().map_err(panicked)?)
}

impl Router {
    /// Creates an upcall veth for each of `umems`. No packet uses them yet.
    ///
    /// # Errors
    /// Names the step that failed.
    pub(super) fn create_upcall_veths(
        &mut self,
        umems: &[Umem],
    ) -> Result<Vec<NewUpcallVeth>, RouterError> {
        let programs = &mut self.programs;
        on_own_thread(|| create_all(programs, umems))
    }

    /// Gives each worker its upcall veth, and deletes its previous one. `arenas` has the veths'
    /// UMEMs, or is empty if the workers keep theirs.
    ///
    /// # Errors
    /// Fails if an eBPF map cannot be written. [`maintain`](Self::maintain) retries the write.
    pub(super) fn install_upcall_veths(
        &mut self,
        veths: Vec<NewUpcallVeth>,
        arenas: Vec<(FrameArena, Vec<FrameId>)>,
    ) -> Result<(), RouterError> {
        let port = upcall_port_id(self.ports.len());
        let depth = FillDepth::new(true, self.options.pod_share(), 1).fixed();
        let mut arenas = arenas.into_iter();
        let mut installed = Vec::new();
        let mut result = Ok(());
        for (index, (veth, worker)) in (0u32..).zip(veths.into_iter().zip(&mut self.workers)) {
            let NewUpcallVeth { pair, xsk, links } = veth;
            let fd = xsk.fd();
            let entry = UpcallEntry {
                ifindex: pair.host_end.index(),
                slot: first_xsk_slot(port) + index,
                // The ring holds packets from at most two rounds, so each round gets half of it.
                places: depth.guaranteed() / 2,
            };
            let link = Box::new(PortQueues {
                port,
                depths: vec![depth],
                queues: vec![xsk],
                senders: 1,
                tx_delegate: index as usize,
                uses_upcall: false,
            });
            // The kernel fallback forwards the worker's packets until the entry is back.
            let removed = self.programs.remove_upcall(index);
            // Freeing a UMEM takes milliseconds, so this thread holds the last reference.
            let _previous = worker.umem.clone();
            result = result
                .and(removed)
                .and(worker.set_upcall(link, arenas.next()))
                .and(self.programs.set_socket(entry.slot, fd))
                .and(self.programs.set_upcall(index, entry, pair.worker_ifindex));
            installed.push((links, pair.host_end));
        }
        self.upcall_veths = installed;
        result
    }
}

fn create_all(
    programs: &mut BpfDatapath,
    umems: &[Umem],
) -> Result<Vec<NewUpcallVeth>, RouterError> {
    let failed = |e: io::Error| {
        RouterError::new(
            "cannot create the workers' upcall veths",
            describe_os_error(&e, 0),
        )
    };
    let mut ends = UpcallNamespace::enter().map_err(failed)?;
    let mut inner = Vec::new();
    for (index, umem) in umems.iter().enumerate() {
        let name = format!("trunk{index}");
        let pair = create_pair(&mut ends, &name).map_err(failed)?;
        let sizes = RingSizes {
            fill_and_completion: MAX_DEPTH,
            receive: MAX_DEPTH,
            transmit: UNDERLAY_RING,
        };
        let xsk = Xsk::bind(umem, &name, 0, sizes).map_err(failed)?;
        let link = programs.create_xdp_link("viaduct_trunk", pair.worker_ifindex, XdpMode::Native);
        let link =
            link.map_err(|e| RouterError::new("cannot attach XDP to an upcall veth", e.text()))?;
        inner.push((pair, xsk, link));
    }
    ends.leave().map_err(failed)?;
    let mut made = Vec::new();
    for (pair, xsk, link) in inner {
        let name = bring_up(pair.host_end.index()).map_err(failed)?;
        let hook = programs.attach_to_upcall(&name, pair.host_end.index());
        let hook = hook.map_err(|e| {
            RouterError::new(format!("cannot attach a tc program to {name}"), e.text())
        })?;
        let links = [link].into_iter().chain(hook).collect();
        made.push(NewUpcallVeth { pair, xsk, links });
    }
    Ok(made)
}
