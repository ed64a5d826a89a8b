//! Tests of planning and of the order of its steps, without a kernel.

use std::fmt::Write;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::executor::block_on;
use nix::net::if_::InterfaceFlags;
use tempfile::TempDir;
use viaduct_config::Config;
use viaduct_kubernetes::{ClusterState, decode_manifest};
use viaduct_mounts::state_files;
use viaduct_reconciler::AgentOptions;

use super::apply::{Step, apply, store};
use super::{InitialState, Inputs, Planner};
use crate::datapath::options::agent_options;
use crate::features;
use crate::kubernetes::cluster;
use crate::state::desired::DesiredState;
use crate::util::host_addresses::{HostAddress, HostAddresses};

/// A policy that isolates all pods, and an egress policy that selects them.
const POLICIES: &str = "---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}
---
apiVersion: cilium.io/v2
kind: CiliumEgressGatewayPolicy
metadata: {name: all}
spec:
  selectors: [{podSelector: {matchLabels: {app: web}}}]
  destinationCIDRs: [0.0.0.0/0]
  egressGateway: {nodeSelector: {matchLabels: {gateway: 'yes'}}, egressIP: 192.0.2.9}
";
const SERVICE: &str = "---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, clusterIP: 10.96.0.7, ports: [{port: 80, nodePort: 30080}]}
";
const ROUTE: &str = "[[routes]]\nprefixes = ['10.244.2.0/24']\nvtep = '192.0.2.2'\n\
                     vtep_mac = '02:00:00:00:00:02'\n";
const LABELS: &str = "namespace = 'default'\nlabels = { app = 'web' }";
const BALANCER: &str = "[gossip]\ntrust = 'tofu'\ncluster = 'test'\nkey_file = 'DIRECTORY/key'\n\
                        state = 'DIRECTORY'\npeers = ['192.0.2.2']\n\
                        [[load_balancer.pools]]\nname = 'lan'\naddresses = ['203.0.113.16/28']\n";

/// Returns the objects in the configuration's manifests.
pub(super) fn read_cluster(config: &Config) -> ClusterState {
    let watch = cluster::start(config, features::watch_options(config)).unwrap();
    let state = watch.expect("a cluster").states.borrow().clone();
    assert_eq!(state.problems, [""; 0]);
    state
}

/// Applies the first plan to `options`, as an agent's start does.
pub(super) fn start(inputs: Inputs, options: &mut AgentOptions) -> InitialState {
    let config = inputs.desired.config();
    let planner = Planner::load(config, features::planners(config));
    block_on(InitialState::new(inputs, planner, None, options)).unwrap()
}

/// Returns a state with the pods `10.244.1.N`, and with the tables in `more`.
fn desired(directory: &TempDir, pods: &[u8], more: &str) -> DesiredState {
    load(directory, &configuration(pods, more))
}

/// Returns the state of a configuration in which `DIRECTORY` stands for `directory`.
fn load(directory: &TempDir, text: &str) -> DesiredState {
    let text = text.replace("DIRECTORY", directory.path().to_str().unwrap());
    let config = Config::parse(&text, "test").unwrap_or_else(|errors| panic!("{errors}"));
    DesiredState::load(&config)
}

fn configuration(pods: &[u8], more: &str) -> String {
    let mut text = format!(
        "node.name = 'a'\nunderlay.interface = 'eth0'\nunderlay.address = '192.0.2.1'\n\
         runtime.directory = 'DIRECTORY'\n\
         [kubernetes]\nmanifests = '/nonexistent'\nservices = true\ncilium_policies = true\n\
         host_policies = true\negress_gateways = true\nnode_port_addresses = ['198.51.100.0/24']\n\
         [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
         cluster_prefixes = ['10.244.0.0/16']\n{more}"
    );
    for n in pods {
        let pod = format!("interface = 'veth{n}'\naddresses = ['10.244.1.{n}']");
        writeln!(text, "[[pods]]\n{pod}\n{LABELS}").unwrap();
    }
    text
}

fn objects(text: &str) -> ClusterState {
    ClusterState {
        cluster: Arc::new(decode_manifest(text).unwrap()),
        synced: true,
        ..ClusterState::default()
    }
}

fn host_with(ip: IpAddr) -> Arc<HostAddresses> {
    let address = HostAddress {
        ip,
        subnet: ip.into(),
        label: "eth1".to_owned(),
        flags: InterfaceFlags::IFF_UP,
    };
    Arc::new(HostAddresses {
        all: vec![address],
        default_interface: None,
    })
}

/// Names a step, with the last byte of each pod address in it.
fn describe(step: &Step<'_>) -> Option<String> {
    let (name, pods): (_, Vec<_>) = match step {
        Step::Announce => ("announce", Vec::new()),
        Step::Store(path, _) => return Some(format!("store {}", path.file_name()?.display())),
        Step::Probe(targets) => return Some(format!("probe {targets:?}")),
        Step::AdvertisePods(pods) => {
            let addresses = pods.iter().flat_map(|it| it.addresses.clone());
            ("advertise", addresses.collect())
        }
        Step::AdvertisePart(name, part) => (part.and(Some(*name))?, Vec::new()),
        Step::SeedPeers(_) => ("seeds", Vec::new()),
        Step::DnsFallbacks(_) => ("fallbacks", Vec::new()),
        Step::Services(_) => ("services", Vec::new()),
        Step::Egress(rules) => ("egress", rules.pods.keys().copied().collect()),
        Step::Policies(policies) => ("policies", policies.isolated.keys().copied().collect()),
        Step::Publish(_) => ("publish", Vec::new()),
        Step::PodsAndRoutes(wanted) => {
            let addresses = wanted.interfaces.iter().flat_map(|it| it.addresses.clone());
            ("connect", addresses.collect())
        }
    };
    let mut text = name.to_owned();
    for pod in pods {
        text += &pod.to_string().replace("10.244.1.", " ");
    }
    Some(text)
}

/// A started node with the pod `10.244.1.2`.
struct Node {
    state: InitialState,
    options: AgentOptions,
    directory: TempDir,
}

impl Node {
    fn start(cluster: ClusterState, more: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let desired = desired(&directory, &[2], more);
        let mut options = agent_options(desired.config());
        let mut inputs = Inputs::new(desired, options.underlay.addresses);
        inputs.cluster = Some(cluster);
        Self {
            state: start(inputs, &mut options),
            options,
            directory,
        }
    }

    /// Plans and applies, and returns the steps. The step whose name is `failing` fails.
    fn sync(&mut self, failing: Option<&str>) -> String {
        let state = &mut self.state;
        let plan = state.planner.plan(&state.inputs, Instant::now());
        let mut steps = Vec::new();
        let record = async |step| {
            if let Some(text) = describe(&step) {
                let fails = failing.is_some_and(|it| text.starts_with(it));
                steps.push(text);
                ensure!(!fails, "rejected");
            }
            Ok(())
        };
        let result = block_on(apply(&mut state.installed, &plan, record));
        assert_eq!(result.is_err(), failing.is_some());
        steps.join(", ")
    }

    /// Returns the names of the files in the node's directory.
    fn files(&self) -> Vec<String> {
        let all = std::fs::read_dir(self.directory.path()).unwrap();
        all.map(|it| it.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    /// Requests that the node has `pods`, and returns the steps.
    fn change(&mut self, pods: &[u8], failing: Option<&str>) -> String {
        let next = Arc::new(desired(&self.directory, pods, ""));
        self.state.inputs.next = Some(Arc::clone(&next));
        let steps = self.sync(failing);
        self.state.inputs.next = None;
        if failing.is_none() {
            self.state.inputs.desired = next;
        }
        steps
    }
}

#[test]
fn the_reconciler_starts_with_the_whole_plan() {
    let mut node = Node::start(objects(&format!("{POLICIES}{SERVICE}")), ROUTE);
    let options = &node.options;
    let fallback = options.fallback.as_ref().unwrap();
    assert_eq!((options.interfaces.len(), options.routes.len()), (1, 1));
    assert!(!fallback.services.as_ref().unwrap().services.is_empty());
    assert_eq!(fallback.egress.as_ref().unwrap().pods.len(), 1);
    let policies = &fallback.policies.as_ref().unwrap().policies;
    assert_eq!(policies.isolated.len(), 1);
    assert!(policies.host.is_some());
    // The first failsafe list has the nodes that are known only by a route.
    let cluster = node.state.installed.policy_cluster.as_ref().unwrap();
    assert!(format!("{:?}", cluster.cilium.hosts).contains("192.0.2.2/32"));
    assert_eq!(node.sync(None), "");
}

#[test]
fn a_pod_has_its_rules_for_as_long_as_it_is_connected() {
    let mut node = Node::start(objects(POLICIES), "");
    assert_eq!(
        node.change(&[3], None),
        "announce, advertise 3, egress 2 3, policies 2 3, connect 3, policies 3"
    );
    assert_eq!(node.sync(None), "egress 3");
    assert_eq!(node.sync(None), "");
}

#[test]
fn a_repeated_request_waits_for_the_reconciler() {
    let mut node = Node::start(objects(POLICIES), "");
    assert_eq!(node.change(&[2], None), "announce, advertise 2, connect 2");
}

#[test]
fn a_change_that_gossip_rejects_installs_nothing() {
    let mut node = Node::start(objects(POLICIES), "");
    assert_eq!(node.change(&[3], Some("announce")), "announce");
    assert_eq!(node.sync(None), "advertise 2");
}

#[test]
fn a_change_that_the_reconciler_rejects_is_undone() {
    let mut node = Node::start(objects(POLICIES), "");
    assert_eq!(
        node.change(&[3], Some("connect")),
        "announce, advertise 3, egress 2 3, policies 2 3, connect 3"
    );
    assert_eq!(node.sync(None), "advertise 2, egress 2, policies 2");
}

#[test]
fn rejected_routes_are_retried_and_delay_nothing_else() {
    let mut node = Node::start(objects(POLICIES), "");
    node.state.inputs.desired = Arc::new(desired(&node.directory, &[2], ROUTE));
    node.sync(Some("connect"));
    assert_eq!(node.state.installed.merged.wanted.routes, []);
    node.state.inputs.cluster = Some(objects(&format!("{POLICIES}{SERVICE}")));
    assert_eq!(
        node.sync(Some("connect")),
        "advertise 2, services, publish, connect 2"
    );
    assert_eq!(node.sync(None), "publish, connect 2");
    assert_eq!(node.state.installed.merged.wanted.routes.len(), 1);
}

#[test]
fn a_pod_has_its_egress_rules_before_its_isolation_ends() {
    let mut node = Node::start(ClusterState::default(), "");
    let isolated = &node.state.installed.policies.as_ref().unwrap().isolated;
    assert_eq!(isolated.len(), 1);
    let egress_only = POLICIES.replace("{name: deny}", "{name: deny, namespace: other}");
    node.state.inputs.cluster = Some(objects(&egress_only));
    assert_eq!(node.sync(None), "advertise 2, egress 2, policies");
}

#[test]
fn unchanged_inputs_derive_and_publish_nothing() {
    let mut node = Node::start(objects(&format!("{POLICIES}{SERVICE}")), ROUTE);
    let snapshot = node.state.installed.clone();
    assert_eq!(node.sync(None), "");
    assert!(snapshot.is_same_for_readers(&node.state.installed));

    node.state.inputs.cluster = Some(objects(POLICIES));
    assert_eq!(node.sync(None), "advertise 2, services");
    assert!(!snapshot.is_same_for_readers(&node.state.installed));
    assert!(Arc::ptr_eq(&snapshot.merged, &node.state.installed.merged));
}

#[test]
fn node_ports_and_policies_follow_one_snapshot_of_host_addresses() {
    let mut node = Node::start(objects(SERVICE), "");
    let ip = [198, 51, 100, 1].into();
    let host = host_with(ip);
    node.state.inputs.host = Arc::clone(&host);
    assert!(node.sync(None).starts_with("services"));
    let plan = &node.state.installed;
    let mut frontends = plan.services.as_ref().unwrap().keys();
    assert!(frontends.any(|it| it.address == ip && it.port == 30080));
    assert_eq!(plan.policy_cluster.as_ref().unwrap().host.1, [ip]);
    assert!(Arc::ptr_eq(&plan.host, &host));
}

#[test]
fn a_lease_is_stored_before_it_is_served_or_advertised() {
    let balanced = SERVICE.replace("NodePort", "LoadBalancer");
    let mut node = Node::start(objects(""), BALANCER);
    node.state.inputs.cluster = Some(objects(&balanced));
    assert_eq!(node.sync(Some("store")), "store a.leases");
    assert_eq!(
        node.sync(None),
        "store a.leases, advertise 2, services, load-balancer IPs"
    );
    assert_eq!(node.sync(None), "load-balancer IPs");
    // Only the steps write, and the start executes them.
    assert_eq!(node.files(), [""; 0]);
    let started = Node::start(objects(&balanced), BALANCER);
    assert_eq!(started.files(), ["a.leases"]);
}

#[test]
fn a_failed_write_is_reported_until_a_retry_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let obstacle = directory.path().join("state");
    std::fs::write(&obstacle, "").unwrap();
    let path = obstacle.join("a.leases");
    store(&path, b"leases");
    assert!(state_files::failures().contains_key(&path));
    std::fs::remove_file(&obstacle).unwrap();
    // A retry does nothing while another test writes a file.
    let is_stored = (0..3000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        state_files::retry();
        !state_files::failures().contains_key(&path)
    });
    assert!(is_stored);
    assert_eq!(std::fs::read(&path).unwrap(), b"leases");
}

#[test]
fn a_refusal_is_stored_before_the_holder_is_served() {
    let first = format!("{SERVICE}status: {{loadBalancer: {{ingress: [{{ip: 203.0.113.7}}]}}}}\n");
    let first = first.replace("NodePort", "LoadBalancer");
    let second = (first
        .replace("web", "www")
        .replace("10.96.0.7", "10.96.0.8"))
    .replace("30080", "30081");
    let mut node = Node::start(objects(""), "");
    node.state.inputs.cluster = Some(objects(&format!("{first}{second}")));
    assert_eq!(
        node.sync(None),
        "store a.refused-addresses, advertise 2, services"
    );
    assert_eq!(node.sync(None), "");
    assert_eq!(node.files(), [""; 0]);
}

#[test]
fn an_egress_claim_waits_for_the_probes_and_is_stored_first() {
    let slot = viaduct_balancer::hash(b"192.0.2.9");
    let vtep = serde_json::json!({
        "addresses": ["192.0.2.2"],
        "vni": 1,
        "mac": "02:00:00:00:00:02",
        "egress_claims": [format!("{slot:016x}-1 192.0.2.9")],
    });
    let cluster = format!(
        "{POLICIES}---
apiVersion: v1
kind: Pod
metadata: {{name: web, labels: {{app: web}}}}
spec: {{nodeName: a}}
status: {{podIP: 10.244.1.2}}
---
{{apiVersion: v1, kind: Node, metadata: {{name: a, labels: {{gateway: 'yes'}}}}}}
---
apiVersion: v1
kind: Node
metadata: {{name: b, labels: {{gateway: 'yes'}}, annotations: {{viaduct/vtep: '{vtep}'}}}}
spec: {{podCIDR: 10.244.2.0/24, podCIDRs: [10.244.2.0/24]}}
status:
  addresses: [{{type: InternalIP, address: 192.0.2.2}}]
  conditions: [{{type: Ready, status: 'False'}}]
"
    );
    let mut node = Node::start(objects(""), "");
    let servers = "servers = ['https://192.0.2.7']\nstate = 'DIRECTORY'";
    let text = configuration(&[2], "").replace("manifests = '/nonexistent'", servers);
    let inputs = &mut node.state.inputs;
    inputs.desired = Arc::new(load(&node.directory, &text.replace(LABELS, "")));
    inputs.cluster = Some(objects(&cluster));
    inputs.host = host_with([192, 0, 2, 9].into());
    let steps = node.sync(None);
    assert!(
        steps.starts_with("store a.egress, probe {10.244.2.0}, "),
        "{steps}"
    );
    // The holder's kernel still replies.
    assert_eq!(node.sync(None), "");

    node.state.inputs.unreachable = [[10, 244, 2, 0].into()].into();
    assert_eq!(node.sync(None), "store a.egress, egress 2, egress IPs");
    assert_eq!(node.files(), [""; 0]);
}
