//! Checks the host before the agent changes anything. Startup and `viaduct check` share these
//! checks.

mod cluster_check;
mod encryption;
mod host_check;
mod interfaces;
mod kernel_modules;
mod limits;
mod memif;
mod udp_ports;
pub(crate) mod warnings;

use std::io;
use std::net::SocketAddr;
use std::os::unix::net::SocketAddr as SocketPath;
use std::path::{Path, PathBuf};

use nix::sys::statfs::{BPF_FS_MAGIC, statfs};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access};
use viaduct_api::finding::Finding;
use viaduct_config::{Config, RuntimeConfig};
use viaduct_process::http::listen;

pub use self::cluster_check::check_cluster;
pub use self::cluster_check::default_kubeconfig;
pub use self::host_check::{check_host, policy_warnings};
use self::udp_ports::is_udp_port_taken;
use crate::bpffs::{MOUNT_POINT, netns_exec_advice};
use crate::datapath::options::router_options;

/// Runs the host checks. If `running` is set, this node's agent is already running, and the checks
/// for the memory and the ports that the agent itself uses are skipped.
pub(crate) fn findings(config: &Config, running: bool) -> Vec<Finding> {
    let options = router_options(config);
    let pods = config.pods.len();
    let mut findings = limits::findings(&options, pods);
    // A missing capability would fail the same calls.
    if !running && !findings.iter().any(Finding::is_error) {
        findings.extend(limits::check_system_calls());
    }
    let refused = |e: viaduct_router::RouterError| Finding::error(e.to_string());
    findings.extend(options.check().err().map(refused));
    findings.extend(viaduct_router::check_tun().err().map(refused));
    findings.extend(check_sysctls());
    findings.extend(kernel_modules::findings());
    findings.extend(check_bpffs(&config.runtime.bpffs));
    if let Some(why) = why_unwritable(&config.runtime.directory) {
        findings.push(Finding::error(format!(
            "cannot write in {}, the directory for the agent's lock and control socket: {why}",
            config.runtime.directory.display()
        )));
    }
    findings.extend(why_full(&config.runtime.directory).map(|why| {
        Finding::warning(format!(
            "{why}: no pod can be added until there is free space"
        ))
    }));
    findings.extend(unusable_files(&config.runtime, &config.node.name));
    if !running {
        findings.extend(limits::check_memory(&options, pods));
    }
    if let Some(gossip) = &config.gossip {
        findings.extend(check_state_directory(&gossip.state, &config.node.name));
        if !running && is_udp_port_taken(gossip.port) {
            findings.push(Finding::warning(format!(
                "UDP port {} is in use, but gossip needs it: stop the program that uses it (ss \
                 -ulpn), or set gossip.port on all nodes",
                gossip.port
            )));
        }
    }
    let metrics = config.metrics.iter().filter(|_| !running);
    findings.extend(metrics.flat_map(|it| &it.listen).filter_map(|address| {
        let error = listen(*address).err()?;
        Some(Finding::warning(metrics_bind_error(*address, &error)))
    }));
    let page = config.status_page.iter().filter(|_| !running);
    findings.extend(page.filter_map(|it| {
        let error = listen(it.listen).err()?;
        Some(Finding::warning(status_page_bind_error(it.listen, &error)))
    }));
    if config.kernel_fallback.enabled && !is_on_path("nft") {
        findings.push(Finding::warning(
            "nft is not in PATH: the host's firewall rules cannot be checked; install nftables",
        ));
    }
    findings.extend(encryption::findings(config, running));
    findings.extend(memif::findings(config));
    findings.extend(gateway_conflicts(config));
    findings
}

/// Builds the message for a `[metrics]` listen address that cannot be bound. The message states the
/// error and how to fix it.
pub(crate) fn metrics_bind_error(address: SocketAddr, error: &io::Error) -> String {
    format!(
        "cannot serve metrics at {address}: {error}; free the address (ss -ltnp), or change \
         `listen` in [metrics]"
    )
}

/// Builds the message for a `[status_page]` listen address that cannot be bound. The message states
/// the error and how to fix it.
pub(crate) fn status_page_bind_error(address: SocketAddr, error: &io::Error) -> String {
    format!(
        "cannot serve the status page at {address}: {error}; free the address (ss -ltnp), or \
         change `listen` in [status_page]"
    )
}

/// Returns a warning for each pod that is configured with the gateway's address as its own. In each
/// IP family, the gateway's address is the first host address of the node's first pod prefix. Other
/// pods need that gateway if their interface has a subnet prefix such as a /24.
fn gateway_conflicts(config: &Config) -> Vec<Finding> {
    let Some(network) = config.networks.first() else {
        return Vec::new();
    };
    let first_of = |v4: bool| {
        let mut prefixes = network.pod_prefixes.iter();
        let prefix = prefixes.find(|prefix| prefix.addr().is_ipv4() == v4)?;
        prefix.hosts().find(|host| *host != prefix.network())
    };
    let gateways = [first_of(true), first_of(false)];
    let pods = config.pods.iter().filter(|pod| pod.network == 0);
    let taken = pods.flat_map(|pod| {
        let addresses = pod.addresses.iter();
        addresses.filter(|address| gateways.contains(&Some(**address))).map(move |address| {
            let name = &pod.name;
            Finding::warning(format!(
                "{}:{}: pod {name} has the gateway address {address}, so pods with a /24 or /64 \
                 have no gateway; give pod {name} another address",
                config.file.display(),
                pod.line
            ))
        })
    });
    taken.collect()
}

/// Reports any directory that occupies the path of one of the agent's runtime files. Also reports a
/// control socket path that is too long.
fn unusable_files(runtime: &RuntimeConfig, node: &str) -> Vec<Finding> {
    let is_directory = |file: &PathBuf| file.is_dir();
    let text = |file: PathBuf, what: &str| {
        let file = file.display();
        format!("{file} is a directory, but the path is needed for {what}: remove it")
    };
    let mut findings = Vec::new();
    let socket = runtime.socket_path(node);
    if SocketPath::from_pathname(&socket).is_err() {
        findings.push(Finding::error(format!(
            "cannot listen on {}: the path of a Unix socket has at most 107 bytes, and this one has {}; choose a shorter \
             runtime.directory or node.name",
            socket.display(),
            socket.as_os_str().len()
        )));
    }
    let needed = [
        (socket, "the control socket"),
        (runtime.lock_path(node), "the agent's lock"),
    ];
    let needed = needed.into_iter().filter(|(file, _)| is_directory(file));
    findings.extend(needed.map(|(file, what)| Finding::error(text(file, what))));
    let kept = [
        (runtime.sysctls_path(node), "the saved sysctls"),
        (
            runtime.checkpoint_path(node),
            "the checkpoint of added pods and routes",
        ),
    ];
    let kept = kept.into_iter().filter(|(file, _)| is_directory(file));
    findings.extend(kept.map(|(file, what)| Finding::warning(text(file, what))));
    findings
}

/// Checks that network sysctls are writable. The agent sets them for its TUN device and for pod
/// interfaces.
fn check_sysctls() -> Option<Finding> {
    let error = viaduct_mounts::sysctl::check_writable().err()?;
    Some(Finding::error(format!(
        "cannot change network sysctls: {error}"
    )))
}

/// Checks that `directory` is on a writable BPF filesystem, so that objects can be pinned.
fn check_bpffs(directory: &Path) -> Option<Finding> {
    let ancestor = existing_ancestor(directory);
    let shown = directory.display();
    match statfs(&ancestor) {
        Ok(found) if found.filesystem_type() == BPF_FS_MAGIC => why_unwritable(directory)
            .map(|why| Finding::error(format!("cannot write in {shown}: {why}"))),
        Ok(_) => {
            let hidden = netns_exec_advice().filter(|_| directory.starts_with(MOUNT_POINT));
            let fix = hidden.as_deref().unwrap_or(
                "mount one on the host (viaduct mount-bpffs, or mount -t bpf bpf /sys/fs/bpf), or \
                 set runtime.bpffs",
            );
            Some(Finding::error(format!(
                "{shown} is not in a BPF filesystem: {fix}"
            )))
        }
        Err(e) => Some(Finding::error(format!("cannot access {shown}: {e}"))),
    }
}

/// Checks that the gossip state directory is writable. If the node's key already exists, an
/// unwritable directory is only a warning, although the agent then cannot save any state across a
/// restart.
fn check_state_directory(state: &Path, node: &str) -> Option<Finding> {
    let why = why_unwritable(state).or_else(|| why_full(state))?;
    let has_key = state.join(format!("{node}.key")).exists();
    let text = format!(
        "cannot write in {}, where gossip persists its state: {why}",
        state.display()
    );
    Some(if has_key {
        Finding::warning(text)
    } else {
        Finding::error(format!(
            "{text}; the node's key does not exist yet and must be created there"
        ))
    })
}

/// Returns the reason why `directory` cannot be written to, or cannot be created if it is missing.
/// Returns `None` if there is no such problem.
fn why_unwritable(directory: &Path) -> Option<String> {
    let ancestor = existing_ancestor(directory);
    let at = ancestor.display();
    if !ancestor.is_dir() {
        return Some(format!("{at} is not a directory"));
    }
    if let Err(e) = access(&ancestor, AccessFlags::W_OK | AccessFlags::X_OK) {
        return Some(format!("{at}: {e}"));
    }
    let found = statvfs(&ancestor).ok()?;
    let read_only = found.flags().contains(FsFlags::ST_RDONLY);
    read_only.then(|| format!("{at} is read-only"))
}

/// Reports a directory whose filesystem has no free blocks or no free inodes.
fn why_full(directory: &Path) -> Option<String> {
    let ancestor = existing_ancestor(directory);
    let at = ancestor.display();
    let found = statvfs(&ancestor).ok()?;
    // Some filesystems do not count blocks or inodes, and report a total of zero.
    let full = found.blocks() > 0 && found.blocks_available() == 0;
    let no_files = found.files() > 0 && found.files_available() == 0;
    (full || no_files).then(|| format!("the filesystem of {at} is full"))
}

/// Returns `directory` if it exists, or else its closest existing ancestor.
fn existing_ancestor(directory: &Path) -> PathBuf {
    let mut all = directory.ancestors();
    let there = all.find(|folder| folder.exists());
    there.unwrap_or(Path::new("/")).to_owned()
}

/// Checks whether `PATH` contains an executable with this name.
fn is_on_path(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| access(&folder.join(name), AccessFlags::X_OK).is_ok())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_missing_directory_is_checked_through_its_ancestor() {
        let directory = tempfile::tempdir().expect("a folder");
        assert_eq!(why_unwritable(&directory.path().join("a/b")), None);
        let file = directory.path().join("file");
        fs::write(&file, "").expect("written");
        assert!(
            why_unwritable(&file.join("a")).is_some_and(|why| why.contains("is not a directory"))
        );
        assert!(check_bpffs(directory.path()).is_some_and(|it| it.is_error()));
        assert!(!is_on_path("no-such-program"));
    }

    #[test]
    fn unusable_runtime_paths_are_reported() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let runtime = RuntimeConfig {
            directory: temp_dir.path().to_owned(),
            ..RuntimeConfig::default()
        };
        assert_eq!(unusable_files(&runtime, "a"), []);
        let all = [
            (runtime.socket_path("a"), true),
            (runtime.lock_path("a"), true),
            (runtime.sysctls_path("a"), false),
            (runtime.checkpoint_path("a"), false),
        ];
        for (file, _) in &all {
            fs::create_dir(file).expect("a folder");
        }
        let found = unusable_files(&runtime, "a");
        assert_eq!(found.len(), all.len());
        for (found, (file, refused)) in found.iter().zip(&all) {
            assert_eq!(found.is_error(), *refused, "{found:?}");
            assert!(
                found.cause.contains(&file.display().to_string()),
                "{found:?}"
            );
        }
        let runtime = RuntimeConfig {
            directory: temp_dir.path().join("x".repeat(100)),
            ..RuntimeConfig::default()
        };
        let found = unusable_files(&runtime, "a");
        assert!(
            found[0].is_error() && found[0].cause.contains("107"),
            "{found:?}"
        );
    }
}
