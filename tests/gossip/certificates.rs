//! Tests how long old gossip certificates stay valid, and their renewal on a running node.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use viaduct_api::peers::PeerDetails;
use viaduct_api::problem::Problem;
use viaduct_gossip::{Certificate, CertificateBody, load_key, parse_hex_key};

use crate::common::{AgentSetup, CertSubject, Node, Pod, TestAgent, TestCa, Testbed, wait_for};

const V4: &str = "10.244.2.0/24";
const V6: &str = "fd00:10:244:2::/64";
const REPLACED: &str = "its certificate was replaced by a later one";

/// Two nodes with a pod each. The test controls the second node's certificate.
struct CertificateRig {
    first: TestAgent,
    second: TestAgent,
    pods: [Pod; 2],
    ids: [CertSubject; 2],
    ca: TestCa,
    bed: Testbed,
}

impl CertificateRig {
    /// Starts the two nodes. The closure `sign` creates the second node's certificate.
    fn new(sign: impl Fn(&Testbed, &TestCa, &CertSubject) -> String) -> Self {
        let mut bed = Testbed::new();
        let nodes: [Node; 2] = [1, 2].map(|n| bed.node(n, 1));
        let pods = [0, 1].map(|n: usize| bed.pod(&nodes[n], "web", 2));
        let ca = TestCa::new(&bed, "authority.key");
        let ids = [0, 1].map(|n: usize| bed.identity(&nodes[n]));
        let first = ca.sign(&ids[0], &[]);
        fs::write(bed.certificate(&ids[0].name), first).expect("written");
        let second = sign(&bed, &ca, &ids[1]);
        fs::write(bed.certificate(&ids[1].name), second).expect("written");
        let table = ca.gossip_table(&bed, 1);
        let setup = AgentSetup {
            more: &table,
            ..AgentSetup::default()
        };
        let [first, second] =
            [0, 1].map(|n: usize| bed.agent_with(&nodes[n], &[&pods[n]], &[], &setup));
        first.await_routes(&[2]);
        second.await_routes(&[1]);
        Self {
            first,
            second,
            pods,
            ids,
            ca,
            bed,
        }
    }

    /// Replaces the second node's certificate, and reloads its agent.
    fn renew(&self, certificate: &str) {
        fs::write(self.bed.certificate(&self.ids[1].name), certificate).expect("written");
        self.second.signal("-HUP");
    }

    fn await_connectivity(&self) {
        let [one, other] = &self.pods;
        for (from, to) in [(one, other), (other, one)] {
            for address in [to.v4(), to.v6()] {
                wait_for(&address, || from.namespace.ping(&address, 1, 56) == 1);
            }
        }
    }
}

/// Returns a certificate for both podCIDRs, backdated to the Unix time `seconds`.
fn backdated(bed: &Testbed, node: &CertSubject, seconds: u64) -> String {
    let file = bed.directory.path().join("authority.key");
    let key = load_key(&file, false).expect("the CA's key");
    let claim = CertificateBody {
        name: node.name.clone(),
        key: parse_hex_key(&node.key).expect("a key"),
        issued: seconds,
        prefixes: Some(
            [V4, V6]
                .map(|prefix| prefix.parse().expect("a prefix"))
                .into(),
        ),
        addresses: None,
    };
    let certificate = Certificate::new(claim, "test", &key).expect("signed");
    certificate.to_text()
}

/// Returns whether the fields of one of `problems` contain all of `words`.
fn has_problem(problems: &[Problem], words: &[&str]) -> bool {
    let mut problems = problems.iter().map(|problem| format!("{problem:?}"));
    problems.any(|problem| words.iter().all(|word| problem.contains(word)))
}

/// Checks that a node certificate is valid until a newer one supersedes it. Certificates do not
/// expire, so even one issued in 1970 is valid. Once a newer certificate exists, a running node
/// rejects the old one.
#[test]
fn certificate_is_valid_until_superseded() {
    let site = CertificateRig::new(|bed, _, node| backdated(bed, node, 1));
    site.await_connectivity();
    let old = fs::read_to_string(site.bed.certificate(&site.ids[1].name)).expect("there");
    let later = site.ca.sign(&site.ids[1], &["--prefix", V4]);
    site.renew(&later);
    wait_for("what the later one allows", || {
        site.first.resolved_prefixes() == [V4]
    });
    site.renew(&old);
    wait_for("the earlier one to be rejected by its own node", || {
        let log = site.second.log();
        log.contains("cannot reload the node's certificate") && log.contains(REPLACED)
    });
    // The node's other changes still propagate.
    let name = &site.ids[1].name;
    let change = || {
        let peers = site.first.peers().peers;
        let peer = peers.iter().find(|peer| peer.node == *name);
        let Some(PeerDetails::Gossip { change, .. }) = peer.expect("the peer").details else {
            panic!("no gossip record: {peer:?}");
        };
        change
    };
    let before = change();
    let delegation = format!(
        "\n[[delegations]]\nnetwork = \"default\"\nprefix = \"10.244.2.9/32\"\nnode = \"{}\"\n",
        site.ids[0].name
    );
    site.second.reload(|text| text + &delegation);
    wait_for("another change to be received", || change() > before);
    assert_eq!(site.first.resolved_prefixes(), [V4]);
    assert_eq!(site.first.peer_state(name), "answers");
    assert!(!has_problem(&site.first.peers().problems, &[REPLACED]));
    sleep(Duration::from_millis(1100));
    let both = site
        .ca
        .sign(&site.ids[1], &["--prefix", V4, "--prefix", V6]);
    site.renew(&both);
    site.first.await_routes(&[2]);
    site.await_connectivity();
}

/// A node starts with an outdated certificate, as if restored from a backup. Its peers keep using
/// the node's previous gossip record, and both the node and its peers report the problem. When the
/// node then gets a new certificate, that certificate takes effect without a restart.
#[test]
fn older_certificate_removes_no_routes() {
    let mut site =
        CertificateRig::new(|_, ca, node| ca.sign(node, &["--prefix", V4, "--prefix", V6]));
    site.second.kill();
    let backup = backdated(&site.bed, &site.ids[1], 1);
    fs::write(site.bed.certificate(&site.ids[1].name), backup).expect("written");
    site.second.start();
    let name = site.ids[1].name.clone();
    wait_for("the peer to report the old certificate", || {
        has_problem(&site.first.peers().problems, &[&name, REPLACED])
    });
    let own = ["this node's record is rejected by", REPLACED, "ca sign"];
    wait_for("the node to report the rejection", || {
        has_problem(&site.second.status().problems, &own)
    });
    assert!(!site.second.status().ready);
    let rejected = site.first.peers().rejected_records;
    assert!(rejected["old-certificate"] > 0, "{rejected:?}");
    site.first.await_routes(&[2]);
    site.await_connectivity();
    sleep(Duration::from_millis(1100));
    let renewed = site
        .ca
        .sign(&site.ids[1], &["--prefix", V4, "--prefix", V6]);
    site.renew(&renewed);
    wait_for("the problems to end", || {
        let ready = site.second.status().ready;
        ready && !has_problem(&site.first.peers().problems, &[REPLACED])
    });
    // The record can be accepted before the restarted node counts as a live member.
    wait_for("the peer to be a live member", || {
        site.first.peer_state(&name) == "answers"
    });
    site.first.await_routes(&[2]);
}
