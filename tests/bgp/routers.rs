//! Debian's BGP daemons as the nodes' router, in AS 65000.

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use crate::common::{Namespace, Process, Testbed, needs, run_ok, wait_for};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Daemon {
    Bird,
    Frr,
    GoBgp,
}

/// BIRD's settings apart from the router ID and the sessions. The template retries without BIRD's
/// one-minute penalty.
const BIRD: &str = "protocol device {}\n\
    protocol kernel { merge paths; ipv4 { export all; }; }\n\
    protocol kernel { merge paths; ipv6 { export all; }; }\n\
    template bgp node { local as 65000; passive; error wait time 1, 1; \
    ipv4 { import all; export none; }; ipv6 { import all; export none; }; }\n";

pub(crate) struct Router {
    daemon: Daemon,
    host: Namespace,
    directory: PathBuf,
    processes: Vec<Process>,
}

impl Router {
    /// Starts `daemon` on `host` with the configuration `text`.
    pub(crate) fn start(daemon: Daemon, bed: &Testbed, host: &Namespace, text: &str) -> Self {
        let directory = bed.directory.path().join(format!("{}-bgp", host.name));
        fs::create_dir_all(&directory).expect("a directory");
        fs::write(directory.join("conf"), text).expect("a configuration");
        if daemon == Daemon::Frr {
            // FRR drops root privileges and must still be able to reach its directory.
            fs::set_permissions(bed.directory.path(), Permissions::from_mode(0o711)).expect("ours");
            run_ok(
                Command::new("chown")
                    .args(["-R", "frr:frr"])
                    .arg(&directory),
            );
        }
        let mut router = Self {
            daemon,
            host: host.clone(),
            directory,
            processes: Vec::new(),
        };
        if daemon == Daemon::Frr {
            router.spawn_frr("zebra");
            wait_for("zebra", || router.directory.join("zserv").exists());
            if text.contains(" bfd") {
                router.spawn_frr("bfdd");
                wait_for("bfdd", || router.directory.join("bfdd.vty").exists());
            }
        }
        router.spawn_speaker();
        router
    }

    /// Starts BIRD with ECMP. Each session is the text after `neighbor`.
    pub(crate) fn bird(bed: &Testbed, host: &Namespace, sessions: &[impl AsRef<str>]) -> Self {
        let mut text = format!("router id 192.0.2.50;\n{BIRD}");
        if sessions.iter().any(|it| it.as_ref().contains("bfd")) {
            text += "protocol bfd { interface \"*\" { multiplier 30; }; }\n";
        }
        for session in sessions {
            let _ = writeln!(
                text,
                "protocol bgp from node {{ neighbor {}; }}",
                session.as_ref()
            );
        }
        Self::start(Daemon::Bird, bed, host, &text)
    }

    /// Starts FRR for one node in AS 65001. Each setting is the text after `neighbor ADDRESS`.
    pub(super) fn frr(bed: &Testbed, host: &Namespace, node: &str, settings: &[&str]) -> Self {
        let mut text = "router bgp 65000\n no bgp ebgp-requires-policy\n".to_owned();
        for setting in ["remote-as 65001"].iter().chain(settings) {
            let _ = writeln!(text, " neighbor {node} {setting}");
        }
        let _ = writeln!(
            text,
            " address-family ipv6 unicast\n  neighbor {node} activate"
        );
        Self::start(Daemon::Frr, bed, host, &text)
    }

    /// Starts a router with ECMP for the nodes 1 to 3. Each has one session for both families.
    pub(super) fn for_nodes(
        daemon: Daemon,
        bed: &Testbed,
        host: &Namespace,
        asn: u32,
        password: &str,
    ) -> Self {
        let each = |text: &str| ["1", "2", "3"].map(|n| text.replace('#', n));
        let text = match daemon {
            Daemon::Bird => {
                return Self::bird(
                    bed,
                    host,
                    &each(&format!("192.0.2.# as {asn}; password \"{password}\"")),
                );
            }
            Daemon::Frr => format!(
                "router bgp 65000\n bgp router-id 192.0.2.50\n no bgp ebgp-requires-policy\n\
                 {} address-family ipv6 unicast\n{}",
                each(&format!(
                    " neighbor 192.0.2.# remote-as {asn}\n neighbor 192.0.2.# password {password}\n"
                ))
                .concat(),
                each("  neighbor 192.0.2.# activate\n").concat(),
            ),
            Daemon::GoBgp => {
                let family = |version| {
                    format!(
                        "[[neighbors.afi-safis]]\nconfig.afi-safi-name = 'ipv{version}-unicast'\n\
                     mp-graceful-restart.config.enabled = true\n"
                    )
                };
                let neighbor = format!(
                    "[[neighbors]]\ngraceful-restart.config.enabled = true\n[neighbors.config]\n\
                     neighbor-address = '192.0.2.#'\npeer-as = {asn}\nauth-password = '{password}'\n"
                ) + &family(4)
                    + &family(6);
                format!(
                    "[global.config]\nas = 65000\nrouter-id = '192.0.2.50'\n{}",
                    each(&neighbor).concat()
                )
            }
        };
        Self::start(daemon, bed, host, &text)
    }

    /// Returns a shell command on the router, in which `$D` is the router's directory.
    fn shell(&self, line: &str) -> Command {
        let mut command = self.host.command("sh");
        command.args(["-c", line]).env("D", &self.directory);
        command
    }

    fn spawn(&mut self, line: &str) {
        needs::programs(line.split(' ').next().expect("a program"));
        let process = Process::start(self.shell(&format!("exec {line} >&2")));
        self.processes.push(process);
    }

    fn spawn_frr(&mut self, daemon: &str) {
        needs::programs("/usr/lib/frr/bgpd");
        let more = if daemon == "bfdd" {
            "--bfdctl $D/bfdctl"
        } else {
            ""
        };
        self.spawn(&format!(
            "/usr/lib/frr/{daemon} -f $D/conf -i $D/{daemon} -z $D/zserv --vty_socket $D -P 0 {more}"
        ));
    }

    fn spawn_speaker(&mut self) {
        match self.daemon {
            Daemon::Bird => self.spawn("bird -f -c $D/conf -s $D/control"),
            Daemon::Frr => self.spawn_frr("bgpd"),
            Daemon::GoBgp => {
                self.spawn("gobgpd -f $D/conf --api-hosts 127.0.0.1:50051 --pprof-disable");
            }
        }
    }

    /// Kills the BGP daemon, removes its routes, calls `meanwhile`, and starts the daemon again.
    pub(super) fn restart(&mut self, meanwhile: impl FnOnce()) {
        self.processes.pop();
        self.output("ip route flush proto bird; ip -6 route flush proto bird");
        meanwhile();
        self.spawn_speaker();
    }

    pub(super) fn output(&self, line: &str) -> String {
        String::from_utf8_lossy(&self.shell(line).output().expect("sh runs").stdout).into_owned()
    }

    /// Returns the daemon's description of its paths to `prefix`.
    pub(super) fn paths(&self, prefix: &str) -> String {
        let family = format!("ipv{}", version(prefix));
        self.output(&match self.daemon {
            Daemon::Bird => format!("birdc -s $D/control show route all {prefix}"),
            Daemon::Frr => format!("vtysh --vty_socket $D -c 'show bgp {family} {prefix}'"),
            Daemon::GoBgp => format!("gobgp global rib -a {family} {prefix}"),
        })
    }

    /// Returns the numbers of the nodes to which the router forwards `prefix`.
    pub(super) fn next_hops(&self, prefix: &str) -> Vec<u8> {
        let route = match self.daemon {
            // GoBGP lists all paths. A router uses those with the shortest AS_PATH.
            Daemon::GoBgp => {
                let table = self.paths(prefix);
                let paths = table.lines().filter(|it| it.contains(prefix));
                let length = |path: &str| path.split(' ').flat_map(str::parse::<u32>).count();
                let shortest = paths.clone().map(length).min();
                paths.filter(|it| Some(length(it)) == shortest).collect()
            }
            _ => self.output(&format!("ip -{} route show {prefix}", version(prefix))),
        };
        (1..=3)
            .filter(|n| route.contains(&next_hop(prefix, *n)))
            .collect()
    }

    /// Waits until the router forwards each prefix to exactly these nodes.
    #[track_caller]
    pub(crate) fn await_next_hops(&self, prefixes: &[&str], nodes: &[u8]) {
        for prefix in prefixes {
            wait_for(&format!("{prefix} via {nodes:?}"), || {
                self.next_hops(prefix) == nodes
            });
            // GoBGP does not program the kernel.
            if self.daemon == Daemon::GoBgp && !nodes.is_empty() {
                let hops: Vec<_> = nodes.iter().map(|n| next_hop(prefix, *n)).collect();
                let hops = hops.join("nexthop via");
                self.host
                    .run(&format!("ip route replace {prefix} nexthop via {hops}"));
            }
        }
    }

    /// Starts recording the prefixes that lose their last path.
    pub(super) fn monitor(&self) -> Process {
        Process::start(self.shell(match self.daemon {
            Daemon::GoBgp => {
                "for v in 4 6; do gobgp monitor global rib -a ipv$v & done >>$D/changes; wait"
            }
            _ => "exec ip monitor route >>$D/changes",
        }))
    }

    /// Returns the removals that [`monitor`](Self::monitor) has recorded.
    pub(super) fn removals(&self) -> String {
        self.output("grep -E 'Deleted|DELROUTE' $D/changes")
    }
}

fn version(prefix: &str) -> u8 {
    if prefix.contains(':') { 6 } else { 4 }
}

/// Returns node N's address in the family of `prefix`, between spaces.
fn next_hop(prefix: &str, n: u8) -> String {
    let subnet = if prefix.contains(':') {
        "fd00:99::"
    } else {
        "192.0.2."
    };
    format!(" {subnet}{n} ")
}
