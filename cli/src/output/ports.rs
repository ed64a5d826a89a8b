//! Renders `viaduct interfaces`.

use viaduct_api::ports::Ports;

use super::table::{Cell, cell, fixes_text, lines, optional, table};

/// Returns the table cell for a pod's Kubernetes name. The cell has no value if that name equals
/// `port`, the name under which the pod's interface is listed. Under Kubernetes, the two names are
/// usually equal.
pub(super) fn pod_cell(pod: Option<&str>, port: &str) -> Cell {
    optional(pod.filter(|pod| *pod != port))
}

pub(crate) fn ports_text(reply: &Ports) -> String {
    let ports = table(
        &reply.ports,
        &[
            ("NAME", |it| cell(&it.name)),
            ("POD", |it| pod_cell(it.pod.as_deref(), &it.name)),
            ("INTERFACE", |it| optional(it.interface.as_ref())),
            ("STATE", |it| cell(it.state)),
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
    ports + &fixes_text(reply.ports.iter().filter_map(|it| it.fix.as_deref()))
}
