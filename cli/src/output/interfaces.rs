//! Renders `viaduct interfaces`.

use viaduct_api::interfaces::{Hook, Interface, InterfaceState, Interfaces, Memif};

use super::table::{Cell, cell, fixes_text, lines, optional, table};

/// Returns the table cell for a pod's Kubernetes name. The cell has no value if that name equals
/// `name`, under which the pod's interface is listed. Under Kubernetes, the two names are
/// usually equal.
pub(super) fn pod_cell(pod: Option<&str>, name: &str) -> Cell {
    optional(pod.filter(|pod| *pod != name))
}

/// Returns an interface's state. JSON calls every pod under a policy `kernel`, even if workers
/// forward for it.
fn state(interface: &Interface) -> &'static str {
    match (interface.state, &interface.device) {
        (InterfaceState::Kernel, Some(device)) if device.hook == Hook::Xdp => "isolated",
        (state, _) => state.as_str(),
    }
}

fn memif_state(memif: &Memif) -> String {
    match (&memif.error, &memif.client, &memif.last_disconnect) {
        (Some(error), ..) => format!("down: {error}"),
        (_, Some(client), _) => format!("connected: {client}"),
        _ if !memif.listening => "down".to_owned(),
        (.., Some(why)) => format!("listening; last disconnect: {why}"),
        _ => "listening".to_owned(),
    }
}

/// Renders the table of memif interfaces, if there are any.
fn memif_text(reply: &Interfaces) -> String {
    let rows: Vec<(&str, &Memif)> = (reply.interfaces.iter())
        .filter_map(|it| Some((it.name.as_str(), it.memif.as_ref()?)))
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    let text = table(
        &rows,
        &[
            ("MEMIF", |it| cell(it.0)),
            ("PORTS", |it| lines(it.1.ports.split(','))),
            ("QUEUES", |it| cell(it.1.rx_workers.len())),
            ("IN", |it| cell(it.1.rx_packets)),
            ("OUT", |it| cell(it.1.tx_packets)),
            ("VIA VETH", |it| cell(it.1.rx_ordinary + it.1.tx_ordinary)),
            ("STATE", |it| cell(memif_state(it.1))),
        ],
    );
    format!("\n{text}")
}

pub(crate) fn interfaces_text(reply: &Interfaces) -> String {
    let interfaces = table(
        &reply.interfaces,
        &[
            ("NAME", |it| cell(&it.name)),
            ("POD", |it| pod_cell(it.pod.as_deref(), &it.name)),
            ("INTERFACE", |it| optional(it.interface.as_ref())),
            ("STATE", |it| cell(state(it))),
            ("EBPF IN", |it| cell(it.fast_path.forwarded.rx_packets)),
            ("EBPF OUT", |it| cell(it.fast_path.forwarded.tx_packets)),
            ("WORKERS IN", |it| cell(it.workers.rx_packets)),
            ("WORKERS OUT", |it| cell(it.workers.tx_packets)),
            ("PUNTED", |it| cell(it.punts)),
            ("DROPPED", |it| cell(it.drops)),
            ("KERNEL", |it| optional(it.kernel_drops)),
            ("ADDRESSES", |it| lines(it.addresses.iter().flatten())),
            ("REASON", |it| optional(it.reason.as_ref())),
        ],
    );
    interfaces
        + &memif_text(reply)
        + &fixes_text(reply.interfaces.iter().filter_map(|it| it.fix.as_deref()))
}
