//! Open vSwitch's userspace datapath, with AF_XDP ports and `OpenFlow` rules that route pod
//! traffic.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::{BenchSystem, SystemSetup, stop_process};
use crate::host::run;
use crate::plan::TunnelDirection;
use crate::testbed::{self, BenchTestbed, UNDERLAY};

const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";
/// The `OpenFlow` port number of the tunnel. The port numbers of the pods start at [`FIRST_POD`].
const TUNNEL: u32 = 1;
const FIRST_POD: u32 = 10;
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum delay with which Open vSwitch updates its flow counters.
const COUNTER_LAG: Duration = Duration::from_millis(1200);
const MAX_COUNTER_POLLS: u32 = 4;

pub(crate) struct OpenVswitch {
    directory: PathBuf,
    daemons: Vec<Child>,
}

impl OpenVswitch {
    pub(crate) fn start(bed: &BenchTestbed, setup: &SystemSetup) -> anyhow::Result<Self> {
        let directory = bed.hosts.directory.path().join("ovs");
        fs::create_dir(&directory).context("a folder")?;
        let mut ovs = Self {
            directory,
            daemons: Vec::new(),
        };
        let database = ovs.directory.join("conf.db");
        run(Command::new("ovsdb-tool")
            .arg("create")
            .arg(&database)
            .arg(SCHEMA))?;
        let socket = ovs.directory.join("db.sock");
        ovs.daemon(
            bed,
            "ovsdb-server",
            &[
                database.display().to_string(),
                format!("--remote=punix:{}", socket.display()),
            ],
        )?;
        let until = Instant::now() + START_TIMEOUT;
        while !socket.exists() {
            ensure!(
                Instant::now() < until,
                "Open vSwitch's database does not start"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        ovs.daemon(bed, "ovs-vswitchd", &[format!("unix:{}", socket.display())])?;
        ovs.connect(bed, setup)?;
        ovs.set_flows(bed)?;
        ovs.check_ports(bed)?;
        Ok(ovs)
    }

    fn daemon(
        &mut self,
        bed: &BenchTestbed,
        program: &str,
        arguments: &[String],
    ) -> anyhow::Result<()> {
        let directory = &self.directory;
        let mut command = bed.host.command(program);
        command.args(arguments).arg("--no-chdir");
        for (name, file) in [("unixctl", "ctl"), ("pidfile", "pid"), ("log-file", "log")] {
            command.arg(format!("--{name}={}/{program}.{file}", directory.display()));
        }
        for name in ["OVS_RUNDIR", "OVS_DBDIR", "OVS_LOGDIR"] {
            command.env(name, directory);
        }
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.daemons
            .push(child.with_context(|| format!("cannot run {program}"))?);
        Ok(())
    }

    /// Creates two Open vSwitch bridges. `br-phy` holds the underlay interface and the node's
    /// address. `br-int` holds the pod interfaces and the tunnel port.
    fn connect(&self, bed: &BenchTestbed, setup: &SystemSetup) -> anyhow::Result<()> {
        let family = bed.shape.family;
        let mask = 1u64 << setup.cpu;
        self.vsctl("--no-wait init")?;
        self.vsctl(&format!(
            "set Open_vSwitch . other_config:pmd-cpu-mask=0x{mask:x}"
        ))?;
        self.vsctl(&format!(
            "add-br br-phy -- set bridge br-phy datapath_type=netdev other_config:hwaddr=\"{mac}\" \
             -- add-port br-phy {UNDERLAY} -- set interface {UNDERLAY} type=afxdp",
            mac = testbed::NODE_MAC,
        ))?;
        let mut args =
            "add-br br-int -- set bridge br-int datapath_type=netdev fail-mode=secure".to_owned();
        write!(
            args,
            " -- add-port br-int vx -- set interface vx type=vxlan options:key={} options:dst_port={} \
             options:remote_ip=flow options:csum={} ofport_request={TUNNEL}",
            testbed::VNI,
            testbed::VXLAN_PORT,
            // Like Viaduct, compute the outer UDP checksum only over IPv6.
            family.pick(false, true),
        )?;
        for pod in bed.shape.pods() {
            let name = pod.host_interface();
            write!(
                args,
                " -- add-port br-int {name} -- set interface {name} type=afxdp ofport_request={}",
                FIRST_POD + pod.0
            )?;
        }
        self.vsctl(&args)?;
        bed.host
            .run(&format!("ip address flush dev {UNDERLAY} scope global"))?;
        bed.host.run(&format!(
            "ip address add {} dev br-phy",
            family.cidr(testbed::NODE, 16)
        ))?;
        bed.host.run("ip link set br-phy up")?;
        bed.host.run("ip link set br-int up")?;
        for node in 0..bed.shape.nodes() {
            let words = format!(
                "tnl/neigh/set br-phy {} {}",
                family.address(testbed::remote_node_address(node)),
                testbed::REMOTE_MAC
            );
            self.appctl(&words)?;
        }
        Ok(())
    }

    fn set_flows(&self, bed: &BenchTestbed) -> anyhow::Result<()> {
        let family = bed.shape.family;
        let destination = family.pick("ip,nw_dst", "ipv6,ipv6_dst");
        let tunnel_destination = family.pick("tun_dst", "tun_ipv6_dst");
        let mut flows = String::new();
        for node in 0..bed.shape.nodes() {
            let (far, mac) = (
                family.address(testbed::remote_node_address(node)),
                testbed::remote_vtep_mac(node),
            );
            for n in bed.shape.prefixes_of(node) {
                writeln!(
                    flows,
                    "cookie=1,{destination}={},actions=dec_ttl,mod_dl_src:{},mod_dl_dst:{mac},\
                     set_field:{far}->{tunnel_destination},output:{TUNNEL}",
                    family.cidr(testbed::prefix(n), 24),
                    testbed::VTEP_MAC,
                )?;
            }
        }
        for pod in bed.shape.pods() {
            writeln!(
                flows,
                "cookie=2,in_port={TUNNEL},dl_dst={},{destination}={},actions=dec_ttl,mod_dl_src:{},mod_dl_dst:{},output:{}",
                testbed::VTEP_MAC,
                family.address(pod.address()),
                testbed::GATEWAY_MAC,
                pod.mac(),
                FIRST_POD + pod.0,
            )?;
        }
        let file = self.directory.join("flows");
        fs::write(&file, flows).context("its flows")?;
        let mut command = Command::new("ovs-ofctl");
        command.env("OVS_RUNDIR", &self.directory);
        run(command.args(["add-flows", "br-int"]).arg(&file))?;
        Ok(())
    }

    /// Waits until Open vSwitch uses AF_XDP on the underlay interface and on all pod interfaces, so
    /// that the benchmark measures the intended datapath.
    fn check_ports(&self, bed: &BenchTestbed) -> anyhow::Result<()> {
        let until = Instant::now() + START_TIMEOUT;
        let wanted = bed.shape.pods as usize + 1;
        loop {
            let shown = self.appctl("dpif/show")?;
            let ports = shown.lines().filter(|l| l.contains("(afxdp:")).count();
            if ports == wanted && shown.contains("netdev@ovs-netdev") {
                return Ok(());
            }
            if Instant::now() > until {
                let log = fs::read_to_string(self.directory.join("ovs-vswitchd.log"));
                let log = log.unwrap_or_default();
                let last_error = log.lines().rev().find(|l| l.contains("|ERR|"));
                bail!(
                    "{ports} of {wanted} ports have AF_XDP: {}",
                    last_error.unwrap_or_default()
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn vsctl(&self, args: &str) -> anyhow::Result<()> {
        let mut command = Command::new("ovs-vsctl");
        // A hundred AF_XDP ports take a while.
        command
            .arg("--timeout=120")
            .arg(format!("--db=unix:{}/db.sock", self.directory.display()));
        run(command.args(args.split_whitespace()))?;
        Ok(())
    }

    fn appctl(&self, args: &str) -> anyhow::Result<String> {
        let mut command = Command::new("ovs-appctl");
        let control = self.directory.join("ovs-vswitchd.ctl");
        run(command.arg("-t").arg(control).args(args.split_whitespace()))
    }

    /// Returns the packet count of the `OpenFlow` rules for one direction.
    fn packets(&self, case: TunnelDirection) -> anyhow::Result<u64> {
        let cookie = match case {
            TunnelDirection::Encap => "cookie=1/-1",
            TunnelDirection::Decap => "cookie=2/-1",
        };
        let mut command = Command::new("ovs-ofctl");
        command.env("OVS_RUNDIR", &self.directory);
        let text = run(command.args(["dump-aggregate", "br-int", cookie]))?;
        let count = text
            .split_whitespace()
            .find_map(|w| w.strip_prefix("packet_count="));
        count
            .and_then(|n| n.trim_end_matches(',').parse().ok())
            .with_context(|| format!("no packet_count in {text}"))
    }
}

impl BenchSystem for OpenVswitch {
    /// Returns the number of forwarded packets from Open vSwitch's flow counters. The counters lag
    /// behind the traffic, so they are polled until they stop changing.
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        let mut seen = self.packets(case)?;
        for _ in 0..MAX_COUNTER_POLLS {
            std::thread::sleep(COUNTER_LAG);
            let now = self.packets(case)?;
            if now == seen {
                break;
            }
            seen = now;
        }
        Ok(Some(seen))
    }

    fn counts_slowly(&self) -> bool {
        true
    }

    fn pause(&self, pause: bool) -> anyhow::Result<()> {
        match self.daemons.get(1) {
            Some(switch) => stop_process(switch.id(), pause),
            None => Ok(()),
        }
    }
}

impl Drop for OpenVswitch {
    fn drop(&mut self) {
        for daemon in self.daemons.iter_mut().rev() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
