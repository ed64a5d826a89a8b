//! Attaches the socket load balancing programs to the root cgroup. Each link is pinned under the
//! name of its hook.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::bpf::{SocketPrograms, counting_pins, format_error_chain};
use crate::error::RouterError;
use crate::pins::SOCKET_LINK;

/// The cgroup hook that counts connections.
const COUNTING_HOOK: &str = "sockops";
/// The cgroup hooks, in the order in which programs are attached. The hooks that translate backend
/// addresses back to Service addresses come first, so that they are ready before any destination is
/// rewritten.
const HOOKS: [&str; 8] = [
    "getpeername4",
    "getpeername6",
    "recvmsg4",
    "recvmsg6",
    "connect4",
    "connect6",
    "sendmsg4",
    "sendmsg6",
];
/// The hooks that every datagram on the machine passes. They stay attached only for the UDP sockets
/// to which an older agent has assigned a backend.
const DATAGRAM_HOOKS: [&str; 4] = ["sendmsg4", "sendmsg6", "recvmsg4", "recvmsg6"];

/// Attaches the socket load balancing programs to the `root` cgroup. If a previous agent left BPF
/// links, the programs in those links are replaced instead. The `sockops` program is attached only
/// if `count_connections` is true.
pub(super) fn attach(
    programs: &mut SocketPrograms,
    pins: &Path,
    root: &File,
    count_connections: bool,
) -> Result<(), RouterError> {
    let mut new_pins = Vec::new();
    let counting = [COUNTING_HOOK];
    let counting = counting.iter().filter(|_| count_connections);
    let attached = counting
        .chain(&HOOKS)
        .try_for_each(|hook| attach_hook(programs, hook, pins, root, &mut new_pins));
    attached.inspect_err(|_| {
        for pin in &new_pins {
            let _ = fs::remove_file(pin);
        }
    })?;
    if !count_connections {
        stop_counting(pins);
    }
    // The older agent's programs have been replaced, so they assign no more backends.
    if !programs.has_udp_sockets() {
        for hook in DATAGRAM_HOOKS {
            let _ = fs::remove_file(pins.join(format!("{SOCKET_LINK}{hook}")));
        }
    }
    Ok(())
}

/// Stops the connection counting that a previous agent set up. Removes the link of the counting
/// program together with its per-socket and per-backend maps.
fn stop_counting(pins: &Path) {
    let link = format!("{SOCKET_LINK}{COUNTING_HOOK}");
    for pin in [link].iter().chain(&counting_pins()) {
        let _ = fs::remove_file(pins.join(pin));
    }
}

fn attach_hook(
    programs: &mut SocketPrograms,
    hook: &str,
    pins: &Path,
    root: &File,
    new_pins: &mut Vec<PathBuf>,
) -> Result<(), RouterError> {
    let failed = |why: String| {
        let doing = format!("cannot attach the socket load balancer ({hook})");
        RouterError::new(doing, why)
    };
    let pin = pins.join(format!("{SOCKET_LINK}{hook}"));
    if pin.exists() {
        let taken = programs.take_over(hook, &pin);
        return taken.map_err(|e| failed(format_error_chain(&e)));
    }
    let link = programs.attach(hook, root);
    let link = link.map_err(|e| failed(format_error_chain(&e)))?;
    link.pin(&pin).map_err(|e| failed(format_error_chain(&e)))?;
    new_pins.push(pin);
    Ok(())
}
