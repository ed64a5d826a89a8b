//! `viaduct pktgen`: generates traffic and counts it at a receiving interface.

use std::io::{IsTerminal, Write};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use viaduct_encap::{MacAddr, Vni};
use viaduct_netlink::Kernel;
use viaduct_pktgen::{
    FrameSizes, MAX_FLOWS, MemifConfig, Pktgen, PktgenConfig, PktgenNetns, PktgenReport,
    PktgenTunnel, ReceiveHook, SearchLimits, SendEngine, TrafficSpec, TrialResult, search,
    supports_live_frames,
};

use super::pktgen_summary::{SearchReport, SearchSummary};
use crate::output::json::FormatArgs;
use crate::output::print::{write_json, write_stderr, write_stdout};

/// The loss ratio allowed at the partial drop rate (PDR).
const PDR_LOSS: f64 = 0.005;
/// How long to wait for the next hop's ARP or NDP reply. Linux sends three requests, one a second.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(3);
/// The default next hop on memif, where the agent accepts any unicast MAC.
const MEMIF_GATEWAY: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

/// Sends UDP over IPv4 or IPv6, only on the named interfaces.
#[derive(clap::Args)]
pub(crate) struct PktgenArgs {
    /// `run` sends for --duration seconds; `search` finds the highest rates with no loss (NDR) and
    /// up to 0.5% loss (PDR)
    #[arg(value_enum, default_value = "run")]
    what: PktgenMode,
    /// Interface to send on; repeat it to spread flows over several
    #[arg(long = "interface", required = true)]
    interfaces: Vec<String>,
    /// Network namespace of the sending interface: an `ip netns` name or a path
    #[arg(long)]
    netns: Option<String>,
    /// Receiving interface, where packets are counted and dropped
    #[arg(long)]
    receive: Option<String>,
    /// Network namespace of the receiving interface
    #[arg(long)]
    receive_netns: Option<String>,
    /// Hook at which received packets are counted
    #[arg(long, value_enum, default_value = "xdp")]
    receive_hook: HookName,
    /// Transmit method [default: frames if the kernel supports it, else af-xdp]
    #[arg(long, value_enum)]
    engine: Option<EngineName>,
    /// memif socket to send on: a path, or @ and an abstract name
    #[arg(long, default_value = "@viaduct/memif")]
    send_socket: String,
    /// memif socket to receive on
    #[arg(long, default_value = "@viaduct/memif")]
    receive_socket: String,
    /// Number of memif queues
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    queues: u16,
    /// MAC address of the next hop [default: from the route to --tunnel or --destination]
    #[arg(long)]
    gateway: Option<MacAddr>,
    /// Source address [default: the interface's address]
    #[arg(long)]
    source: Option<IpAddr>,
    /// Destination address of the first flow
    #[arg(long)]
    destination: IpAddr,
    /// Number of destination addresses
    #[arg(long, default_value_t = 1)]
    destinations: u32,
    /// Increment between destination addresses
    #[arg(long, default_value_t = 1)]
    step: u32,
    /// Number of flows, sent round-robin [default: one per destination or per interface, whichever
    /// gives more]
    #[arg(long)]
    flows: Option<u32>,
    /// Frame size in bytes without the FCS, or `imix` for mixed sizes. IPv6 needs at least 82. With
    /// --tunnel, this is the size of the inner frame
    #[arg(long, default_value = "64")]
    size: FrameSizes,
    /// Packets per second, or the upper bound of a search [default: unlimited]
    #[arg(long)]
    rate: Option<u64>,
    /// Duration of the run in seconds; with `search`, the duration of each final trial
    #[arg(long, default_value_t = 10.0)]
    duration: f64,
    /// Milliseconds to send before the measurement starts
    #[arg(long, default_value_t = 0)]
    warm_up_ms: u16,
    /// Number of times to repeat the search
    #[arg(long, default_value_t = 1)]
    repeats: u32,
    /// CPU to send from
    #[arg(long)]
    cpu: Option<usize>,
    /// Encapsulate in VXLAN and send to this underlay address
    #[arg(long, requires_all = ["vtep_mac", "peer_vtep_mac"])]
    tunnel: Option<IpAddr>,
    /// Outer source address [default: the interface's address]
    #[arg(long, requires = "tunnel")]
    tunnel_source: Option<IpAddr>,
    /// VXLAN UDP port
    #[arg(long, default_value_t = 8472)]
    tunnel_port: u16,
    /// VXLAN network identifier
    #[arg(long, default_value_t = 1)]
    vni: u32,
    /// MAC of the sending VTEP
    #[arg(long, requires = "tunnel")]
    vtep_mac: Option<MacAddr>,
    /// MAC of the receiving VTEP
    #[arg(long, requires = "tunnel")]
    peer_vtep_mac: Option<MacAddr>,
    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum HookName {
    /// Before the network stack; can miss packets that the tc fast path delivers to a pod
    Xdp,
    /// After XDP; sees all packets (needs Linux 6.6)
    Tc,
    /// As the pod's memif client; its ports must include UDP 6024
    Memif,
}

impl From<HookName> for ReceiveHook {
    fn from(name: HookName) -> Self {
        match name {
            HookName::Tc => Self::Tc,
            HookName::Xdp => Self::Xdp,
            HookName::Memif => Self::Memif,
        }
    }
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum PktgenMode {
    Run,
    Search,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum EngineName {
    /// XDP live frames: the veth peer receives XDP frames, as from a NIC
    Frames,
    /// AF_XDP: the veth peer receives an `sk_buff`, as from a pod
    AfXdp,
    /// As the pod's memif client; needs no privileges
    Memif,
}

impl PktgenArgs {
    /// Returns the number of flows. Each has one destination and one interface.
    fn flows(&self) -> u32 {
        if let Some(flows) = self.flows {
            return flows;
        }
        let interfaces = u32::try_from(self.interfaces.len()).unwrap_or(u32::MAX);
        self.destinations.max(interfaces).min(MAX_FLOWS)
    }

    /// Returns the destination MAC of the frames.
    fn gateway(&self) -> anyhow::Result<MacAddr> {
        if let Some(gateway) = self.gateway {
            return Ok(gateway);
        }
        if matches!(self.engine, Some(EngineName::Memif)) {
            return Ok(MEMIF_GATEWAY);
        }
        let [interface] = &self.interfaces[..] else {
            bail!("several interfaces need --gateway, because all their frames go to one MAC");
        };
        let destination = self.tunnel.unwrap_or(self.destination);
        PktgenNetns::new(self.netns.as_deref()).with(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(resolve_next_hop(interface, destination))
        })
    }

    fn plan(&self) -> anyhow::Result<PktgenConfig> {
        let outer = match (self.tunnel, self.vtep_mac, self.peer_vtep_mac) {
            (Some(destination), Some(inner_source_mac), Some(inner_destination_mac)) => {
                let vni =
                    Vni::new(self.vni).with_context(|| format!("invalid VNI: {}", self.vni))?;
                Some(PktgenTunnel {
                    destination,
                    source: self.tunnel_source,
                    port: self.tunnel_port,
                    vni,
                    inner_source_mac,
                    inner_destination_mac,
                })
            }
            _ => None,
        };
        let receiver = self.receive.clone();
        Ok(PktgenConfig {
            interfaces: self.interfaces.clone(),
            namespace: PktgenNetns::new(self.netns.as_deref()),
            receivers: receiver
                .map(|name| (name, PktgenNetns::new(self.receive_netns.as_deref())))
                .into_iter()
                .collect(),
            hook: self.receive_hook.into(),
            engine: match self.engine {
                Some(EngineName::Frames) => SendEngine::Frames,
                Some(EngineName::Memif) => SendEngine::Memif,
                None if !matches!(self.receive_hook, HookName::Memif) && supports_live_frames() => {
                    SendEngine::Frames
                }
                Some(EngineName::AfXdp) | None => SendEngine::AfXdp,
            },
            traffic: TrafficSpec {
                size: self.size,
                flows: self.flows(),
                destination: self.destination,
                destinations: self.destinations,
                step: self.step,
                source: self.source,
                gateway: self.gateway()?,
                outer,
            },
            cpu: self.cpu,
            sleepy: false,
            memif: MemifConfig {
                send_socket: self.send_socket.clone(),
                receive_socket: self.receive_socket.clone(),
                queues: self.queues,
            },
        })
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        ensure!(
            (0.01..=86_400.0).contains(&self.duration),
            "--duration {} is out of range: use 0.01 to 86400 seconds",
            self.duration
        );
        ensure!(self.rate != Some(0), "the rate must be above 0");
        ensure!(
            (1..=1000).contains(&self.repeats),
            "--repeats must be 1 to 1000"
        );
        let plan = self.plan()?;
        let advice = total_loss_advice(&plan);
        let mut pktgen = Pktgen::new(plan)?;
        if self.warm_up_ms > 0 {
            let warm_up = Duration::from_millis(self.warm_up_ms.into());
            run_once(&mut pktgen, self.rate, warm_up)?;
        }
        let duration = Duration::from_secs_f64(self.duration);
        match self.what {
            PktgenMode::Run => {
                let outcome = run_once(&mut pktgen, self.rate, duration)?;
                if outcome.has_receiver && outcome.counts.received == 0 {
                    warn_of_total_loss(&advice);
                }
                if self.format.is_json() {
                    write_json(&outcome.to_json())
                } else {
                    write_stdout(&outcome.to_text())
                }
            }
            PktgenMode::Search => {
                ensure!(
                    self.receive.is_some(),
                    "a search needs --receive to measure loss"
                );
                self.search(&mut pktgen, duration, &advice)
            }
        }
    }

    /// Searches for the NDR and the PDR, and prints both. Prints `advice` if nothing arrives.
    fn search(&self, pktgen: &mut Pktgen, trial: Duration, advice: &str) -> anyhow::Result<()> {
        let max_rate = match self.rate {
            Some(rate) => rate,
            None => search_upper_bound(pktgen, trial, advice)?,
        };
        let mut all = [Vec::new(), Vec::new()];
        let mut any_arrived = false;
        for _ in 0..self.repeats {
            for (found, loss) in all.iter_mut().zip([0.0, PDR_LOSS]) {
                let limits = SearchLimits {
                    loss,
                    min_rate: (max_rate / 1000).max(1),
                    max_rate,
                    precision: 0.01,
                    trial,
                };
                found.push(search(&limits, |rate, duration| {
                    run_trial(pktgen, rate, duration).inspect(|it| any_arrived |= it.loss < 1.0)
                })?);
            }
        }
        if !any_arrived {
            warn_of_total_loss(advice);
        }
        let [ndr, pdr] = all.map(|found| SearchSummary::new(&found));
        if self.format.is_json() {
            write_json(&SearchReport {
                ndr: ndr.report(),
                pdr: pdr.report(),
            })
        } else {
            write_stdout(&format!("NDR  {ndr}\nPDR  {pdr}\n"))
        }
    }
}

/// Returns the MAC of the next hop from `interface` to `destination`, in the thread's network
/// namespace. The kernel resolves it by ARP or NDP, unless the neighbour table has it.
async fn resolve_next_hop(interface: &str, destination: IpAddr) -> anyhow::Result<MacAddr> {
    let kernel = Kernel::open()?;
    let index = kernel.link_by_name(interface).await?.index;
    let hops = kernel.next_hops_to(destination).await?;
    let Some(hop) = hops.iter().find(|it| it.interface == index) else {
        bail!("no route to {destination} through {interface}: add one, or pass --gateway");
    };
    let address = hop.gateway.unwrap_or(destination);
    kernel.probe(index, address).await?;
    let deadline = Instant::now() + NEIGHBOUR_TIMEOUT;
    loop {
        let neighbour = kernel.neighbour(index, address).await?;
        if let Some(mac) = neighbour.and_then(|it| it.usable_mac()) {
            return Ok(mac);
        }
        ensure!(
            Instant::now() < deadline,
            "the next hop {address} does not reply on {interface}: pass its MAC with --gateway"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Lists what to check if none of the packets of `plan` arrive.
fn total_loss_advice(plan: &PktgenConfig) -> String {
    if plan.hook == ReceiveHook::Memif {
        return "check that the receiver's memif ports include UDP 6024, or for replies the source \
                ports, which start at 1024".to_owned();
    }
    let mut advice = format!(
        "check that the next hop is {}, and that it forwards to {}",
        plan.traffic.gateway, plan.traffic.destination
    );
    if plan.engine == SendEngine::Frames {
        advice.push_str("; if a veth's peer has neither native XDP nor GRO, use --engine af-xdp");
    }
    if plan.hook == ReceiveHook::Xdp {
        advice.push_str("; to receive in a pod, use --receive-hook tc");
    }
    advice
}

fn warn_of_total_loss(advice: &str) {
    write_stderr(&format!("viaduct: warning: nothing arrived: {advice}"));
}

/// Returns the highest packet rate that a throughput search tries. This bound is 20% above the rate
/// at which packets are received while the generator sends at full speed.
fn search_upper_bound(pktgen: &mut Pktgen, trial: Duration, advice: &str) -> anyhow::Result<u64> {
    let outcome = run_once(pktgen, None, trial / 4)?;
    let arrives = outcome.counts.received_rate();
    ensure!(
        arrives > 0.0,
        "no packets were received: {advice}\n{}",
        outcome.to_text().trim_end()
    );
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate"
    )]
    let highest = (arrives * 1.2) as u64;
    Ok(highest.max(1000))
}

fn run_trial(pktgen: &mut Pktgen, rate: u64, duration: Duration) -> anyhow::Result<TrialResult> {
    let outcome = run_once(pktgen, Some(rate), duration)?;
    if outcome.interrupted {
        bail!("terminated by a signal");
    }
    Ok(TrialResult {
        sent_rate: outcome.counts.sent_rate(),
        loss: outcome.loss(),
        fell_short: outcome.fell_short(),
    })
}

/// Runs the generator once, showing progress if standard error is a terminal.
fn run_once(
    pktgen: &mut Pktgen,
    rate: Option<u64>,
    duration: Duration,
) -> anyhow::Result<PktgenReport> {
    let mut err = std::io::stderr();
    let shown = err.is_terminal();
    let outcome = pktgen.run(rate, duration, |progress| {
        if shown {
            let _ = write!(err, "\r{progress}, lost {:<12}", progress.lost());
            let _ = err.flush();
        }
    });
    if shown {
        let _ = write!(err, "\r{:80}\r", "");
    }
    outcome
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn every_destination_and_interface_gets_a_flow_by_default() {
        let base = "pktgen --interface a --gateway 02:00:00:00:00:01 --destination 192.0.2.2";
        for (flags, flows) in [
            ("", 1),
            ("--destinations 5", 5),
            ("--interface b", 2),
            ("--destinations 5 --flows 20", 20),
            ("--destinations 5 --flows 1", 1),
        ] {
            let command = PktgenArgs::augment_args(clap::Command::new("pktgen"));
            let matches = command.get_matches_from(format!("{base} {flags}").split_whitespace());
            let args = PktgenArgs::from_arg_matches(&matches).expect("valid");
            assert_eq!(args.flows(), flows, "{flags}");
        }
    }
}
