//! Creates the workers' upcall veths.

use std::io;
use std::thread;

use aya::programs::links::FdLink;
use viaduct_fib::InterfaceId;

use super::xsk_binding::{UNDERLAY_RING, first_xsk_slot};
use super::{RouterOptions, WorkerPool};
use crate::bpf::{BpfDatapath, UpcallEntry, XdpMode};
use crate::error::{RouterError, describe_os_error};
use crate::upcall::{
    UpcallHostEnd, UpcallNamespace, UpcallPair, bring_up, create_pair, encode_target_port,
};
use crate::worker::{InterfaceQueues, upcall_interface_id};
use crate::xsk::{FillDepth, MAX_DEPTH, RingSizes, Umem, Xsk};

/// A newly created upcall veth, which passes packets between the tc programs and a worker. The
/// struct also holds the veth's AF_XDP socket and the BPF links of the programs attached to the
/// veth.
struct NewUpcallVeth {
    pair: UpcallPair,
    xsk: Xsk,
    links: Vec<FdLink>,
}

/// The workers' upcall veths.
#[derive(Default)]
pub struct UpcallVeths {
    /// For each worker, the BPF links on both ends of its upcall veth, and the host end of that
    /// veth. The upcall veth passes packets between the tc programs and the worker.
    veths: Vec<(Vec<FdLink>, UpcallHostEnd)>,
}

impl UpcallVeths {
    /// Creates an upcall veth for each worker, on its UMEM.
    pub(super) fn create(
        &mut self,
        options: &RouterOptions,
        programs: &mut BpfDatapath,
        workers: &mut WorkerPool,
    ) -> Result<(), RouterError> {
        let umems: Vec<_> = workers.iter().map(|it| it.umem.clone()).collect();
        // The thread leaves the host's network namespace.
        let veths = thread::scope(|scope| scope.spawn(|| create_all(programs, &umems)).join());
        let veths = veths
            .map_err(|_| RouterError::new("cannot prepare the workers", "a thread panicked"))??;
        let interface = upcall_interface_id(options.interface_ids());
        let depth = FillDepth::fixed(MAX_DEPTH);
        for (index, (veth, worker)) in (0u32..).zip(veths.into_iter().zip(workers.iter_mut())) {
            let NewUpcallVeth { pair, xsk, links } = veth;
            let fd = xsk.fd();
            let entry = UpcallEntry {
                ifindex: pair.host_end.index(),
                slot: first_xsk_slot(interface) + index,
                // The ring holds packets from at most two rounds, so each round gets half of it.
                places: depth.guaranteed() / 2,
            };
            let link = Box::new(InterfaceQueues {
                interface,
                depths: vec![depth],
                credits: vec![programs.queue_credit(entry.slot)],
                queues: vec![xsk],
                private: vec![None],
                senders: 1,
            });
            worker.set_upcall(link)?;
            programs.set_socket(entry.slot, fd)?;
            programs.set_upcall(index, entry, pair.worker_ifindex)?;
            self.veths.push((links, pair.host_end));
        }
        Ok(())
    }

    /// Prepares `frame` for injection into a worker by tagging the frame as coming from the
    /// interface `interface`, as the tc program would. The worker's index is `which` modulo the
    /// number of workers. Returns the ifindex of the veth that passes frames to that worker (its
    /// upcall veth), or `None` if there is no such veth.
    pub fn prepare_frame(
        &self,
        which: usize,
        interface: InterfaceId,
        frame: &mut [u8],
    ) -> Option<u32> {
        let (_, end) = self.veths.get(which.checked_rem(self.veths.len())?)?;
        encode_target_port(frame, interface);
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
        let name = format!("upcall{index}");
        let pair = create_pair(&ends, &name).map_err(failed)?;
        let sizes = RingSizes {
            fill_and_completion: MAX_DEPTH,
            receive: MAX_DEPTH,
            transmit: UNDERLAY_RING,
        };
        let xsk = Xsk::bind(umem, &name, 0, sizes).map_err(failed)?;
        let link = programs.create_xdp_link("viaduct_upcall", pair.worker_ifindex, XdpMode::Native);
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
