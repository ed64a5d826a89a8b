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
use crate::xsk::{FillDepth, MAX_DEPTH, RingSizes, Umem, Xsk, pod_share};

/// A newly created upcall veth, which passes packets between the tc programs and a worker. The
/// struct also holds the veth's AF_XDP socket and the BPF links of the programs attached to the
/// veth.
struct NewUpcallVeth {
    pair: UpcallPair,
    xsk: Xsk,
    links: Vec<FdLink>,
}

impl Router {
    /// Creates an upcall veth for each worker, through which the tc programs pass packets to that
    /// worker. Gives each worker the AF_XDP socket of its veth.
    ///
    /// # Errors
    /// Names the step that failed.
    pub(super) fn create_upcall_veths(&mut self) -> Result<(), RouterError> {
        let doing = "cannot create the workers' upcall veths";
        let port = upcall_port_id(self.ports.len());
        let umems: Vec<Umem> = self.workers.iter().map(|w| w.umem.clone()).collect();
        let programs = &mut self.programs;
        // Switch network namespaces on a separate thread, so that this thread stays in the host's.
        let made = thread::scope(|scope| {
            let thread = scope.spawn(|| create_all(programs, &umems));
            let joined = thread.join();
            joined.unwrap_or_else(|_| Err(RouterError::new(doing, "the thread panicked")))
        })?;
        let share = pod_share(self.options.max_ports);
        for (index, made) in made.into_iter().enumerate() {
            let NewUpcallVeth { pair, xsk, links } = made;
            let slot = first_xsk_slot(port) + u32::try_from(index).unwrap_or(0);
            self.programs.set_socket(slot, xsk.fd())?;
            let ifindex = pair.host_end.index();
            let depth = FillDepth::for_upcall(share);
            let trunk = UpcallEntry {
                ifindex,
                slot,
                // The ring holds packets from at most two rounds, so each round gets half of it.
                places: depth.guaranteed() / 2,
            };
            self.programs
                .set_upcall(index, trunk, pair.worker_ifindex)?;
            if let Some(sockets) = self.sockets.get_mut(usize::from(port.0)) {
                sockets.push(xsk.fd());
            }
            self.upcall_veths.push((links, pair.host_end));
            let link = PortQueues {
                port,
                depths: vec![depth],
                queues: vec![xsk],
                senders: 1,
                tx_delegate: index,
                uses_upcall: false,
            };
            if let Some(worker) = self.workers.get_mut(index) {
                worker.add_port(Box::new(link))?;
            }
        }
        Ok(())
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
