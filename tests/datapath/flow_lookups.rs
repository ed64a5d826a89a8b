//! Tests that an established packet costs one lookup in the flow table, and is counted once.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use viaduct_api::flows::Flows;
use viaduct_fib::FAST_PATH_SNAT_PORTS;

use crate::common::Transport::{Tcp, Udp};
use crate::common::nat_cluster::{NODE, SERVICE, SERVICES};
use crate::common::{
    Namespace, SMALL, TestAttachMode, Topology, Transport, decode, run_ok, socket_address, wait_for,
};

const ROUND_TRIPS: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(20);

struct Cluster {
    topology: Topology<3>,
    /// The ID of the first node's map `scratch_space`.
    scratch: String,
}

fn bpftool(command: &str, id: &str) -> Value {
    let arguments = format!("--json {command} id {id}");
    decode(&run_ok(Command::new("bpftool").args(arguments.split(' '))))
}

impl Cluster {
    fn start() -> Self {
        let topology = Topology::nat(&format!("{SERVICES}fast_node_ports = true\n"));
        let files = fs::read_dir(format!("/proc/{}/fdinfo", topology.agents[0].pid())).unwrap();
        let infos = files.filter_map(|it| fs::read_to_string(it.ok()?.path()).ok());
        let id = |info: String| Some(info.split_once("prog_id:\t")?.1.lines().next()?.to_owned());
        let mut programs = infos.filter_map(id).map(|it| bpftool("prog show", &it));
        let pod = programs.find(|it| it["name"] == "viaduct_tc_pod").unwrap();
        let mut maps = pod["map_ids"]
            .as_array()
            .unwrap()
            .iter()
            .map(Value::to_string);
        let scratch = maps.find(|it| bpftool("map show", it)["name"] == "scratch_space");
        Self {
            topology,
            scratch: scratch.expect("the scratch space"),
        }
    }

    fn lookups(&self) -> u64 {
        let dump = bpftool("map dump", &self.scratch);
        let cpus = dump[0]["formatted"]["values"].as_array().unwrap().iter();
        cpus.map(|it| it["value"]["flow_lookups"].as_u64().unwrap())
            .sum()
    }

    /// Returns whether the packets of `round_trip` cost one lookup each. That is not so while a
    /// flow waits for its offload, or is revalidated.
    fn costs_one_lookup(&self, mut round_trip: impl FnMut()) -> bool {
        let before = self.lookups();
        (0..ROUND_TRIPS).for_each(|_| round_trip());
        let lookups = self.lookups() - before;
        println!("{lookups} lookups");
        // TCP adds a few pure ACKs.
        (2 * ROUND_TRIPS..2 * ROUND_TRIPS + 10).contains(&lookups)
    }

    /// Waits until `flows` lists `count` packets each way for a client's port, or a few more for TCP.
    fn await_count(&self, transport: Transport, port: u16, count: u64) {
        let expected = count..=count + if transport == Tcp { 10 + count / 10 } else { 0 };
        wait_for(&format!("{count} packets each way at port {port}"), || {
            let flows = decode::<Flows>(&self.topology.agents[0].command("flows -o json").1).flows;
            let mut ours = flows.iter().filter(|it| it.from.port == Some(port));
            ours.any(|it| expected.contains(&it.packets) && expected.contains(&it.reply_packets))
        });
    }

    fn check(&self, client: &Namespace, transport: Transport, (address, port): (&str, u16)) {
        let mut flow = client
            .flow(transport, socket_address(address, port), 0)
            .unwrap();
        let source = flow.exchange([SMALL; 2], TIMEOUT).unwrap().source;
        let mut count = 1;
        wait_for(
            &format!("one lookup for {transport:?} to {address}"),
            || {
                count += ROUND_TRIPS;
                self.costs_one_lookup(|| drop(flow.exchange([SMALL; 2], TIMEOUT).unwrap()))
            },
        );
        self.await_count(transport, source.port(), count);
    }
}

#[test]
fn direct_and_nated_packets_cost_one_lookup() {
    TestAttachMode::need_default();
    let cluster = Cluster::start();
    let Topology { pods, outside, .. } = &cluster.topology;
    for backend in &pods[1..] {
        let _server = backend.namespace.serve("server", &[8080]);
        cluster.topology.use_backends(&[backend]);
        cluster.check(&pods[0].namespace, Tcp, (&backend.v4(), 8080));
        cluster.check(&pods[0].namespace, Udp, (SERVICE[0], 80));
        cluster.check(outside, Udp, (NODE[0], 30081));
    }
}

#[test]
fn a_fast_node_ports_packets_cost_one_lookup_before_and_after_the_handover() {
    TestAttachMode::need_default();
    let cluster = Cluster::start();
    let Topology {
        pods,
        outside,
        nodes,
        ..
    } = &cluster.topology;
    let _server = pods[2].namespace.serve("server", &[8080]);
    cluster.topology.use_backends(&[&pods[2]]);
    let mut young = None;
    wait_for("one lookup before the hand-over", || {
        let mut flow = outside
            .flow(Tcp, socket_address(NODE[0], 30080), 0)
            .unwrap();
        let port = flow.exchange([SMALL; 2], TIMEOUT).unwrap().source.port();
        let is_cheap =
            cluster.costs_one_lookup(|| drop(flow.exchange([SMALL; 2], TIMEOUT).unwrap()));
        young = Some((flow, port));
        is_cheap && FAST_PATH_SNAT_PORTS.contains(&port)
    });
    let (mut flow, port) = young.unwrap();
    cluster.await_count(Tcp, port, ROUND_TRIPS);
    wait_for("one lookup after the hand-over", || {
        let conntrack = nodes[0].namespace.run("cat /proc/net/nf_conntrack");
        conntrack.contains(&format!("dport={port} "))
            && cluster.costs_one_lookup(|| drop(flow.exchange([SMALL; 2], TIMEOUT).unwrap()))
    });
}
