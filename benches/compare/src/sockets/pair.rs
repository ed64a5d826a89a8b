//! Runs one system on two nodes, and measures socket traffic between their pods.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use super::measure::{
    COLD_TRANSFER_BYTES, CPU_PER_BYTE, DATAGRAM_BYTES, P99, RETRANSMITS, SEND_RATE,
    SocketBenchmark, SocketSample,
};
use super::{cold, exchange, hosts, iperf};
use crate::cpu;
use crate::host::{SimulatedHost, SimulatedHosts};
use crate::measure::BypassError;
use crate::plan::TunnelDirection;
use crate::systems::{self, BenchSystem, SystemKind};
use crate::testbed::{POD_MTU, UNDERLAY};

/// Minimum duration of a TCP throughput run, because iperf3 takes whole seconds.
const MIN_TCP_DURATION: Duration = Duration::from_secs(1);
/// The tolerance of the check that traffic did not bypass the system under test, in packets or
/// bytes per 1,000 delivered. The system's own counters are allowed to be this much too low,
/// because some packets are still in flight.
const TOLERANCE_PER_MILLE: u64 = 10;
/// The number of packets that are allowed to go uncounted by a system under test right after it is
/// resumed from suspension.
const FIRST_PACKETS: u64 = 64;
/// Minimum packets per TCP connection in each direction: SYN, data, FIN.
const PACKETS_PER_CONNECTION: u64 = 3;

/// Packet and byte counts for one direction.
#[derive(Clone, Copy, Debug, Default)]
struct TrafficCount {
    packets: u64,
    bytes: u64,
}

/// The minimum traffic expected from client to server, and from server to client.
type ExpectedTraffic = [TrafficCount; 2];

/// A testbed of two nodes that both run the same system under test, together with their pods.
/// Dropping the testbed removes the nodes and the pods.
pub(crate) struct SocketTestbed {
    // Fields are in drop order.
    _server: iperf::IperfServer,
    /// One instance of the system per node.
    systems: Vec<Box<dyn BenchSystem>>,
    nodes: Vec<SimulatedHost>,
    /// The client pods and the server pods.
    pods: [Vec<SimulatedHost>; 2],
    /// Whether TSO and GSO are enabled on the underlay.
    offloads: bool,
    kind: SystemKind,
    _hosts: SimulatedHosts,
}

impl SocketTestbed {
    /// Starts the system under test on both nodes, and then suspends it. `transfers` is the number
    /// of cold TCP transfers that will be measured. A transfer is cold if it is the first one
    /// between its two pods, so a separate pair of pods is created for each.
    pub(crate) fn start(kind: SystemKind, transfers: u32, viaduct: &Path) -> anyhow::Result<Self> {
        let count = u8::try_from(transfers)
            .ok()
            .filter(|count| (1..=200).contains(count))
            .with_context(|| format!("{transfers} repeats: 1 to 200 are possible"))?;
        let mut all = SimulatedHosts::new()?;
        let pods = hosts::create_pods(&mut all, count)?;
        let (nodes, systems) = if kind == SystemKind::None {
            hosts::connect_directly(&pods)?;
            let ends = pods
                .clone()
                .map(|pods| Box::new(hosts::DirectVeth(pods)) as _);
            (Vec::new(), ends.into())
        } else {
            let nodes = hosts::create_nodes(&mut all, &pods)?;
            let started: anyhow::Result<Vec<_>> = nodes
                .iter()
                .map(|node| systems::start_on_node(kind, node, viaduct))
                .collect();
            let nodes = nodes.into_iter().map(|node| node.host);
            (nodes.collect(), started?)
        };
        let log = all.directory.path().join("iperf3.log");
        let pair = Self {
            _server: iperf::IperfServer::start(&pods[1][0], &log)?,
            systems,
            nodes,
            pods,
            offloads: true,
            kind,
            _hosts: all,
        };
        for n in 0..usize::from(count) {
            pair.wait_for_connectivity(n)?;
        }
        pair.pause(true)?;
        Ok(pair)
    }

    pub(crate) fn has_underlay(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// Resumes the system under test, runs one round of the benchmark `measure`, and suspends the
    /// system again. The cold-transfer benchmark uses a fresh pair of pods in each round.
    pub(crate) fn run_benchmark(
        &mut self,
        measure: SocketBenchmark,
        round: u32,
        time: Duration,
    ) -> anyhow::Result<SocketSample> {
        self.set_offloads(measure.offloads())?;
        self.pause(false)?;
        let result = self.measure_and_verify(measure, round, time);
        self.pause(true)?;
        result
    }

    fn measure_and_verify(
        &mut self,
        measure: SocketBenchmark,
        round: u32,
        time: Duration,
    ) -> anyhow::Result<SocketSample> {
        let n = match measure {
            SocketBenchmark::Cold => usize::try_from(round)?,
            _ => 0,
        };
        self.wait_for_connectivity(n)?;
        let before = self.read_counters()?;
        let (reading, expected) = self.measure(measure, n, round, time)?;
        self.check_not_bypassed(before, expected)?;
        Ok(reading)
    }

    /// Runs the benchmark `measure` on the `n`th pair of pods. Returns the result, and the minimum
    /// amount of traffic that the system under test must have forwarded during the benchmark.
    fn measure(
        &self,
        measure: SocketBenchmark,
        n: usize,
        round: u32,
        time: Duration,
    ) -> anyhow::Result<(SocketSample, ExpectedTraffic)> {
        let pods = exchange::PodPair {
            from: self.pods[0][n].namespace(),
            to: self.pods[1][n].namespace(),
            address: server_address(n),
        };
        let one_way = |count| [count, TrafficCount::default()];
        let packets = |packets| TrafficCount { packets, bytes: 0 };
        match measure {
            SocketBenchmark::Cold => {
                let (from, to) = (&self.pods[0][n], &self.pods[1][n]);
                let reading = cold::transfer(from, to, pods.address)?;
                let bytes = u64::try_from(COLD_TRANSFER_BYTES)?;
                Ok((reading, one_way(TrafficCount { packets: 0, bytes })))
            }
            SocketBenchmark::Tcp1 | SocketBenchmark::Tcp1Plain => self.throughput(1, time),
            SocketBenchmark::Tcp8 | SocketBenchmark::Tcp8Plain => self.throughput(8, time),
            SocketBenchmark::Requests => {
                let mut trips = exchange::requests(&pods, time)?;
                let count = packets(u64::try_from(trips.len())?);
                let mut part = |part| exchange::percentile(&mut trips, part).context("no trip");
                let reading = SocketSample {
                    value: part(0.5)?,
                    secondary: vec![(P99.name, part(0.99)?)],
                };
                Ok((reading, [count; 2]))
            }
            SocketBenchmark::Connections => {
                let opened = exchange::connections(&pods, round, time)?;
                let reading = SocketSample {
                    value: f64::from(opened.connections) / opened.time.as_secs_f64(),
                    secondary: Vec::new(),
                };
                let least = packets(u64::from(opened.connections) * PACKETS_PER_CONNECTION);
                Ok((reading, [least; 2]))
            }
            SocketBenchmark::Datagrams => {
                let delivered = exchange::datagrams(&pods, time)?;
                ensure!(delivered.received > 0, "no datagram was delivered");
                let by_second = |count: u64| {
                    #[expect(clippy::cast_precision_loss, reason = "a rate")]
                    let count = count as f64;
                    count / delivered.time.as_secs_f64()
                };
                let reading = SocketSample {
                    value: by_second(delivered.received),
                    secondary: vec![(SEND_RATE.name, by_second(delivered.sent))],
                };
                let least = TrafficCount {
                    packets: delivered.received,
                    bytes: delivered.received * u64::try_from(DATAGRAM_BYTES)?,
                };
                Ok((reading, one_way(least)))
            }
        }
    }

    fn throughput(
        &self,
        flows: u32,
        time: Duration,
    ) -> anyhow::Result<(SocketSample, ExpectedTraffic)> {
        let seconds = time.max(MIN_TCP_DURATION).as_secs_f64().ceil();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "some seconds"
        )]
        let whole = seconds as u64;
        // Sample CPU usage in the middle of the transfer, excluding its start and end.
        let window = Duration::from_secs(whole).saturating_sub(cpu::MARGIN * 2);
        let (busy_cpus, sent) = cpu::measure_usage(window, || {
            iperf::send(&self.pods[0][0], server_address(0), flows, whole)
        })?;
        ensure!(sent.bytes_per_s > 0.0, "nothing was delivered");
        let reading = SocketSample {
            value: sent.bytes_per_s * 8e-9,
            secondary: vec![
                (CPU_PER_BYTE.name, busy_cpus / sent.bytes_per_s * 1e9),
                (RETRANSMITS.name, sent.retransmits),
            ],
        };
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "some gigabytes"
        )]
        let bytes = sent.bytes as u64;
        Ok((
            reading,
            [TrafficCount { packets: 0, bytes }, TrafficCount::default()],
        ))
    }

    /// Pings between the `n`th pair of pods until a ping succeeds. This resolves neighbours, and
    /// wakes a system under test that has just been resumed.
    fn wait_for_connectivity(&self, n: usize) -> anyhow::Result<()> {
        let ping = format!("ping -n -q -c 1 -W 1 {}", server_address(n));
        let mut result = Ok(String::new());
        for _ in 0..10 {
            result = self.pods[0][n].run(&ping);
            if result.is_ok() {
                return Ok(());
            }
            if viaduct_pktgen::is_interrupted() {
                bail!("interrupted");
            }
        }
        result.map(|_| ()).context("the pods do not meet")
    }

    fn pause(&self, pause: bool) -> anyhow::Result<()> {
        self.systems
            .iter()
            .try_for_each(|system| system.pause(pause))
    }

    /// Turns TSO and GSO on or off at both ends of the underlay, and verifies the TSO setting.
    fn set_offloads(&mut self, on: bool) -> anyhow::Result<()> {
        if on == self.offloads || self.nodes.is_empty() {
            return Ok(());
        }
        let state = if on { "on" } else { "off" };
        for node in &self.nodes {
            node.run(&format!("ethtool -K {UNDERLAY} tso {state} gso {state}"))?;
            // An XDP program on the peer veth keeps TSO off. The `kernel` system never has one.
            if !on || self.kind == SystemKind::Kernel {
                let shown = node.run(&format!("ethtool -k {UNDERLAY}"))?;
                let line = format!("tcp-segmentation-offload: {state}");
                ensure!(
                    shown.lines().any(|shown| shown.starts_with(&line)),
                    "the underlay's tso does not go {state}"
                );
            }
        }
        self.offloads = on;
        Ok(())
    }

    /// Reads the traffic counters of the system under test on both nodes. The result is indexed
    /// first by direction (request, reply) and then by step (encapsulation, decapsulation).
    fn read_counters(&mut self) -> anyhow::Result<[[TrafficCount; 2]; 2]> {
        let mut directions = [[TrafficCount::default(); 2]; 2];
        for (direction, count) in directions.iter_mut().enumerate() {
            let steps = [
                (direction, TunnelDirection::Encap),
                (1 - direction, TunnelDirection::Decap),
            ];
            for ((node, case), count) in steps.into_iter().zip(count) {
                let system = &mut self.systems[node];
                let none = "it does not count what it carries";
                count.packets = system.forwarded_packets(case)?.context(none)?;
                count.bytes = system.forwarded_bytes(case)?.context(none)?;
            }
        }
        Ok(directions)
    }

    fn check_not_bypassed(
        &mut self,
        before: [[TrafficCount; 2]; 2],
        expected: ExpectedTraffic,
    ) -> anyhow::Result<()> {
        let after = self.read_counters()?;
        for ((before, after), least) in before.iter().zip(&after).zip(expected) {
            for (before, after) in before.iter().zip(after) {
                let packets = after.packets.saturating_sub(before.packets);
                let bytes = after.bytes.saturating_sub(before.bytes);
                check_counter(packets, least.packets, 1, "packets")?;
                check_counter(bytes, least.bytes, u64::from(POD_MTU), "bytes")?;
            }
        }
        Ok(())
    }
}

/// Returns the address of the `n`th server pod.
fn server_address(n: usize) -> Ipv4Addr {
    hosts::SIDES[1].pod(u8::try_from(n).unwrap_or(0))
}

/// Checks that traffic did not bypass the system under test. Fails if `forwarded`, the system's own
/// count, is lower than `delivered` by more than the tolerance. Both values count either packets or
/// bytes, and `per_packet` is the amount that one packet adds to them.
fn check_counter(
    forwarded: u64,
    delivered: u64,
    per_packet: u64,
    counter: &str,
) -> anyhow::Result<()> {
    let tolerated = delivered * TOLERANCE_PER_MILLE / 1000 + FIRST_PACKETS * per_packet;
    if forwarded + tolerated < delivered {
        bail!(BypassError(format!(
            "something else carried {} of {delivered} {counter}: the system has counted {forwarded}",
            delivered - forwarded
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_shortfall_is_a_bypass_error() {
        check_counter(990_000, 1_000_000, 1, "packets").expect("within the tolerance");
        check_counter(0, 64, 1, "packets").expect("the first ones");
        let error = check_counter(900_000, 1_000_000, 1, "packets").expect_err("too few");
        assert!(error.is::<BypassError>());
        assert!(
            error.to_string().contains("100000 of 1000000 packets"),
            "{error}"
        );
    }
}
