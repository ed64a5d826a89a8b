//! A two-node topology, with checks of which datapath forwards its pod traffic.

use serde_json::Value;

use super::{
    AgentSetup, Node, Pod, Stream, TestAgent, TestAttachMode, Testbed, needs, vtep_mac, wait_for,
};

/// Two nodes, each with an agent and a pod.
pub struct NodePair {
    // Field order is drop order: the agents log to the testbed's directory.
    pub agents: [TestAgent; 2],
    pub nodes: [Node; 2],
    pub pods: [Pod; 2],
    pub bed: Testbed,
}

impl NodePair {
    pub fn new(setup: &AgentSetup<'_>) -> Self {
        Self::with_queues(setup, 1, 1, |_| {})
    }

    /// Builds a pair of nodes, with `underlay` queues on each underlay interface and `pods` queues
    /// on each pod interface. `prepare` runs on each node before its agent starts.
    pub fn with_queues(
        setup: &AgentSetup<'_>,
        underlay: u8,
        pods: u8,
        prepare: impl Fn(&Node),
    ) -> Self {
        let mut bed = Testbed::new();
        let (a, b) = (bed.node(1, underlay), bed.node(2, underlay));
        prepare(&a);
        prepare(&b);
        let (web, far) = (
            bed.pod_with_queues(&a, "web", 2, pods),
            bed.pod_with_queues(&b, "web", 2, pods),
        );
        let ra = bed.agent_with(&a, &[&web], &[(2, &vtep_mac(2))], setup);
        let rb = bed.agent_with(&b, &[&far], &[(1, &vtep_mac(1))], setup);
        ra.await_first_route();
        rb.await_first_route();
        Self {
            bed,
            nodes: [a, b],
            pods: [web, far],
            agents: [ra, rb],
        }
    }

    /// Starts an IPv4 and an IPv6 TCP stream from the first pod to the second.
    pub fn streams(&self) -> [Stream; 2] {
        let [web, far] = &self.pods;
        [
            web.tcp_stream(far, &far.v4(), 5003),
            web.tcp_stream(far, &far.v6(), 5004),
        ]
    }

    /// Returns the number of packets that the first node's kernel has sent through its VXLAN
    /// device.
    pub fn kernel_packets(&self) -> u64 {
        let host = &self.nodes[0].namespace;
        let out = host.interface(&["-j", "-s"], "viaduct.1");
        if out.is_empty() {
            // The device is being replaced, and the new one counts from zero.
            return 0;
        }
        let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
        all[0]["stats64"]["tx"]["packets"]
            .as_u64()
            .expect("a count")
    }

    pub fn pod_rx_packets(&self) -> u64 {
        self.agents[0].traffic("veth-web").rx_packets
    }

    /// Waits until the kernel fallback has forwarded more than 20 packets of the streams. The
    /// threshold is low because, with GSO, a few packets can hold many bytes.
    pub fn await_kernel_forwarding(&self, streams: &[Stream]) {
        let before = self.kernel_packets();
        wait_for("the kernel to forward the streams", || {
            for stream in streams {
                stream.await_progress();
            }
            self.kernel_packets() > before + 20
        });
    }

    /// Waits until the streams make progress without the first node's agent. The packets must take
    /// the eBPF fast path if the attach mode has one, and the kernel fallback otherwise.
    pub fn await_agentless_forwarding(&self, streams: &[Stream]) {
        if !TestAttachMode::from_env().has_fast_path() {
            return self.await_kernel_forwarding(streams);
        }
        wait_for("the fast path to forward the streams", || {
            let (kernel, fast_path) = (self.kernel_packets(), self.fast_path_packets());
            for stream in streams {
                stream.await_progress();
            }
            self.fast_path_packets() > fast_path + 20 && self.kernel_packets() == kernel
        });
    }

    /// Returns the number of packets that the fast path has forwarded from the first node's pod.
    /// The count is read directly from a BPF map, so no running agent is needed.
    pub fn fast_path_packets(&self) -> u64 {
        self.fast_path_rx_packets(1)
    }

    /// Lists a node's eBPF attachments with their program IDs. Pinned links are identified by link
    /// ID, and clsact filters by interface.
    pub fn attachments(&self, node: usize) -> Vec<(String, String)> {
        let pins = self.bed.pinned_links(&self.agents[node].name).into_iter();
        let links = pins.filter_map(|pin| {
            let link = bpftool(&["link", "show", "pinned", &pin.to_string_lossy()])?;
            Some((link["id"].to_string(), link["prog_id"].to_string()))
        });
        let mut all: Vec<_> = links.collect();
        all.extend(self.nodes[node].clsact_attachments());
        all.sort();
        all
    }

    /// Returns the packets that the first node's fast path has forwarded from an interface. They
    /// are the first field of the BPF map `iface_counters` (`router/bpf/monitor/counters.h`).
    fn fast_path_rx_packets(&self, interface_id: u32) -> u64 {
        let attachments = self.attachments(0).into_iter();
        let program = attachments
            .filter_map(|(_, id)| bpftool(&["prog", "show", "id", &id]))
            .find(|program| program["name"] == "viaduct_tc_pod")
            .expect("a pod's tc program");
        let maps = program["map_ids"].as_array().expect("maps").iter();
        let map = maps
            .map(ToString::to_string)
            .find(|id| {
                bpftool(&["map", "show", "id", id]).is_some_and(|it| it["name"] == "iface_counters")
            })
            .expect("the map");
        let [a, b, c, d] = interface_id.to_le_bytes().map(|byte| byte.to_string());
        let found = bpftool(&["map", "lookup", "id", &map, "key", &a, &b, &c, &d]);
        let found = found.expect("its count");
        let per_cpu = found["values"].as_array().expect("values").iter();
        let packets = per_cpu.map(|it| {
            let bytes = it["value"].as_array().expect("bytes").iter().take(8);
            let bytes = bytes.map(|byte| {
                byte.as_str()
                    .and_then(|b| u8::from_str_radix(&b[2..], 16).ok())
            });
            let bytes: Vec<u8> = bytes.map(|byte| byte.expect("a byte")).collect();
            u64::from_le_bytes(bytes.try_into().expect("eight"))
        });
        packets.sum()
    }

    pub fn await_agent_forwarding(&self, streams: &[Stream]) {
        // Retransmissions may still pass through the kernel for a while.
        wait_for("the agent to forward the streams again", || {
            let (kernel, worker) = (self.kernel_packets(), self.pod_rx_packets());
            for stream in streams {
                stream.await_progress();
            }
            self.pod_rx_packets() > worker + 20 && self.kernel_packets() == kernel
        });
    }
}

/// Runs bpftool and returns its JSON output, or `None` if the BPF object no longer exists. Objects
/// can disappear because a running agent replaces its programs, and because the kernel removes the
/// programs of a killed agent.
pub fn bpftool(words: &[&str]) -> Option<Value> {
    let mut command = needs::command("bpftool");
    let output = command.arg("-j").args(words).output().expect("bpftool");
    let stdout = String::from_utf8_lossy(&output.stdout);
    if stdout.contains("No such file or directory") {
        return None;
    }
    // bpftool 7.5 exits with an error after it has shown a link, so only its output counts.
    let shown = serde_json::from_str::<Value>(&stdout).ok();
    let shown = shown.filter(|it| !it.is_null() && !stdout.contains(r#""error":"#));
    Some(shown.unwrap_or_else(|| panic!("{command:?}: {stdout}")))
}
