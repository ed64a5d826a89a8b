//! Attaches the socket load balancing programs to the root cgroup. Each link is pinned under the
//! name of its hook.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::bpf::{SocketPrograms, format_error_chain, socket_map_pins};
use crate::error::RouterError;
use crate::pins::{SOCKET_LINK, socket_pins};

/// The cgroup hook that counts connections.
const COUNTING_HOOK: &str = "sockops";
/// The cgroup hooks, in the order in which programs are attached. The hooks that translate backend
/// addresses back to Service addresses come first, so that they are ready before any destination is
/// rewritten.
const HOOKS: [&str; 4] = ["getpeername4", "getpeername6", "connect4", "connect6"];

/// Attaches the socket load balancing programs to the `root` cgroup. If a previous agent left BPF
/// links, the programs in those links are replaced instead, and its other links and maps are
/// removed. The `sockops` program is attached only if `count_connections` is true.
pub(super) fn attach(
    programs: &mut SocketPrograms,
    pins: &Path,
    root: &File,
    count_connections: bool,
) -> Result<(), RouterError> {
    let mut new_pins = Vec::new();
    let counting = count_connections.then_some(COUNTING_HOOK);
    let hooks: Vec<_> = counting.into_iter().chain(HOOKS).collect();
    let attached = hooks
        .iter()
        .try_for_each(|hook| attach_hook(programs, hook, pins, root, &mut new_pins));
    attached.inspect_err(|_| {
        for pin in &new_pins {
            let _ = fs::remove_file(pin);
        }
    })?;
    let links = hooks.iter().map(|hook| link_pin(pins, hook));
    let maps = socket_map_pins(pins, count_connections).into_iter();
    let used: Vec<_> = links.chain(maps.map(|(_, pin)| pin)).collect();
    for pin in socket_pins(pins).unwrap_or_default().iter().flatten() {
        if !used.contains(pin) {
            let _ = fs::remove_file(pin);
        }
    }
    Ok(())
}

fn link_pin(pins: &Path, hook: &str) -> PathBuf {
    pins.join(format!("{SOCKET_LINK}{hook}"))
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
    let pin = link_pin(pins, hook);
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
