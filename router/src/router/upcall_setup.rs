//! Creates the workers' upcall veths.

use std::io;
use std::thread;

use aya::programs::links::FdLink;
use viaduct_fib::PortId;

use super::umem_growth::{Arena, full_arenas};
use super::workers::WorkerHandle;
use super::xsk_binding::{UNDERLAY_RING, first_xsk_slot};
use super::{RouterOptions, WorkerPool};
use crate::bpf::{BpfDatapath, UpcallEntry, XdpMode};
use crate::error::{RouterError, describe_os_error};
use crate::tun::Tun;
use crate::upcall::{
    UpcallHostEnd, UpcallNamespace, UpcallPair, bring_up, create_pair, encode_target_port,
};
use crate::worker::{PortQueues, upcall_port_id};
use crate::xsk::{FillDepth, MAX_DEPTH, RingSizes, Umem, Xsk};

/// A newly created upcall veth, which passes packets between the tc programs and a worker. The
/// struct also holds the veth's AF_XDP socket and the BPF links of the programs attached to the
/// veth.
struct NewUpcallVeth {
    pair: UpcallPair,
    xsk: Xsk,
    links: Vec<FdLink>,
}

/// Runs `work` on a separate thread, which may leave the host's network namespace.
fn on_own_thread<T: Send>(
    work: impl FnOnce() -> Result<T, RouterError> + Send,
) -> Result<T, RouterError> {
    let panicked = |_| RouterError::new("cannot prepare the workers", "a thread panicked");
    thread::scope(|scope| scope.spawn(work).join().map_err(panicked)?)
}

/// The workers' upcall veths.
#[derive(Default)]
pub struct UpcallVeths {
    /// For each worker, the BPF links on both ends of its upcall veth, and the host end of that
    /// veth. The upcall veth passes packets between the tc programs and the worker.
    veths: Vec<(Vec<FdLink>, UpcallHostEnd)>,
    /// The device that anchors the workers' UMEMs, once they have grown.
    growth_anchor: Option<Tun>,
}

impl UpcallVeths {
    /// Creates an upcall veth on each worker's current UMEM.
    pub(super) fn create(
        &mut self,
        options: &RouterOptions,
        programs: &mut BpfDatapath,
        workers: &mut WorkerPool,
    ) -> Result<(), RouterError> {
        let umems: Vec<_> = workers.iter().map(|it| it.umem.clone()).collect();
        let veths = on_own_thread(|| create_all(programs, &umems))?;
        self.install(options, programs, workers, veths, Vec::new())
    }

    /// Gives every worker a full-sized UMEM, unless it has one.
    ///
    /// # Errors
    /// Fails if a worker is not responding, or a UMEM or a veth cannot be created. All workers then
    /// keep their UMEMs.
    pub(super) fn grow_umems(
        &mut self,
        options: &RouterOptions,
        programs: &mut BpfDatapath,
        workers: &mut WorkerPool,
    ) -> Result<(), RouterError> {
        if options.preallocate || self.growth_anchor.is_some() {
            return Ok(());
        }
        workers.iter().try_for_each(WorkerHandle::check_ready)?;
        let (anchor, arenas) = on_own_thread(|| full_arenas(options))?;
        let umems: Vec<_> = arenas.iter().map(|it| it.0.umem()).collect();
        let veths = on_own_thread(|| create_all(programs, &umems))?;
        self.growth_anchor = Some(anchor);
        self.install(options, programs, workers, veths, arenas)
    }

    /// Gives each worker its upcall veth, and deletes its previous one. `arenas` has the veths'
    /// UMEMs, or is empty if the workers keep theirs.
    ///
    /// # Errors
    /// Fails if an eBPF map cannot be written. The periodic repair retries the write.
    fn install(
        &mut self,
        options: &RouterOptions,
        programs: &mut BpfDatapath,
        workers: &mut WorkerPool,
        veths: Vec<NewUpcallVeth>,
        arenas: Vec<Arena>,
    ) -> Result<(), RouterError> {
        let port = upcall_port_id(options.port_ids());
        let depth = FillDepth::new(true, options.pod_share(), 1).fixed();
        let mut arenas = arenas.into_iter();
        let mut installed = Vec::new();
        let mut result = Ok(());
        for (index, (veth, worker)) in (0u32..).zip(veths.into_iter().zip(workers.iter_mut())) {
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
                private: vec![None],
                senders: 1,
                tx_delegate: index as usize,
                uses_upcall: false,
            });
            // The kernel fallback forwards the worker's packets until the entry is back.
            let removed = programs.remove_upcall(index);
            // Freeing a UMEM takes milliseconds, so this thread holds the last reference.
            let _previous = worker.umem.clone();
            result = result
                .and(removed)
                .and(worker.set_upcall(link, arenas.next()))
                .and(programs.set_socket(entry.slot, fd))
                .and(programs.set_upcall(index, entry, pair.worker_ifindex));
            installed.push((links, pair.host_end));
        }
        self.veths = installed;
        result
    }

    /// Prepares `frame` for injection into a worker by tagging the frame as coming from the
    /// interface `port`, as the tc program would. The worker's index is `which` modulo the number
    /// of workers. Returns the ifindex of the veth that passes frames to that worker (its upcall
    /// veth), or `None` if there is no such veth.
    pub fn prepare_frame(&self, which: usize, port: PortId, frame: &mut [u8]) -> Option<u32> {
        let (_, end) = self.veths.get(which.checked_rem(self.veths.len())?)?;
        encode_target_port(frame, port);
        Some(end.index())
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
    let ends = UpcallNamespace::enter().map_err(failed)?;
    let mut inner = Vec::new();
    for (index, umem) in umems.iter().enumerate() {
        let name = format!("trunk{index}");
        let pair = create_pair(&ends, &name).map_err(failed)?;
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
