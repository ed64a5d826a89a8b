//! Describes the underlay device: its driver, its queues, and how its packets reach the workers.

use viaduct_fib::InterfaceId;
use viaduct_router::{AttachedInterface, XdpMode, device_driver_info};

use crate::datapath::shared_router::SharedRouter;

/// Describes the attached underlay device and its attach mode, in one sentence.
pub(super) fn describe_attached(router: &SharedRouter) -> Option<String> {
    let attached = router.lock().attached(InterfaceId::UNDERLAY).cloned()?;
    Some(format!(
        "{}; {}",
        describe(&attached.interface)?,
        describe_mode(&attached)
    ))
}

/// Describes an interface's driver and receive queues. Returns `None` if the interface has no
/// driver.
pub(super) fn describe(interface: &str) -> Option<String> {
    let facts = device_driver_info(interface)?;
    let queues = match facts.queues {
        1 => "1 receive queue".to_owned(),
        queues => format!("{queues} receive queues"),
    };
    Some(format!(
        "the underlay {interface} has the driver {} and {queues}",
        facts.driver
    ))
}

/// Describes whether an interface's eBPF program runs at tc or at XDP, and whether the userspace
/// workers receive packets in zero-copy mode. If zero-copy mode is not in use, the description
/// includes the reason.
fn describe_mode(attached: &AttachedInterface) -> String {
    let Some(mode) = attached.attachment.xdp_mode() else {
        return "its eBPF program runs at tc, and workers get copies of the packets that it passes to \
             them".to_owned();
    };
    if attached.zero_copy {
        return "its eBPF program runs at XDP, and workers get packets in zero-copy mode"
            .to_owned();
    }
    let why = match mode {
        XdpMode::Native => (attached.not_zero_copy.as_deref())
            .unwrap_or("its driver has no zero-copy mode, or underlay.zero_copy is false"),
        XdpMode::Generic => "generic XDP has no zero-copy",
    };
    format!("its eBPF program runs at XDP, and workers get packets in copy mode, because {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_without_driver_has_no_description() {
        // The loopback interface has no driver.
        assert_eq!(describe("lo"), None);
        assert_eq!(describe("no-such-device"), None);
    }
}
