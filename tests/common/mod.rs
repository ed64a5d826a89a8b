//! The end-to-end test harness: nodes, pods and agents in network namespaces, removed on drop.
//!
//! Start reading at [`Testbed`]. Every resource of a test is named `vdt<pid>-...`, so that the
//! watchdog can clean up after a killed test.
#![allow(
    unreachable_pub,
    clippy::format_push_string,
    clippy::cast_possible_truncation,
    reason = "test support"
)]

mod agent_setup;
mod api_server;
mod attach_mode;
mod browser;
mod capture;
mod cluster;
mod cni;
mod command;
mod daemon;
pub mod devtools;
mod doc_page;
mod domain_cluster;
pub mod edge;
mod gossip;
mod gossip_ca;
mod http;
mod ingress_site;
mod kernel_peer;
mod memif;
mod namespace;
pub mod nat_cluster;
pub mod needs;
pub mod nftables;
mod node_local_dns;
mod object_source;
mod ovs;
mod pair;
mod pod;
mod programs;
pub mod raw_peer;
mod replies;
mod request_stream;
mod scripts;
mod service_topology;
mod shop_topology;
mod spoofing;
mod systemd_machine;
mod testbed;
mod timing;
mod topology;
mod traffic;
mod watchdog;

use command::{need_installed, text};
use testbed::BPFFS;
use timing::is_full_run;

pub use agent_setup::{AgentSetup, LONG_HEARTBEAT, MAX_QUEUE_WAIT, SHORT_TIMERS, vtep_mac};
pub use api_server::{ApiServer, local_api_config};
pub use attach_mode::{TestAttachMode, clsact, kernel_version};
pub use capture::{capture, captured, captured_lengths};
pub use cluster::{VtepAnnotation, pod_prefixes};
pub use cni::{
    Container, PLUGINS, Runtime, addresses, assert_no_container_state, container_state, one_agent,
    one_agent_with, two_agents,
};
pub use command::run_ok;
pub use daemon::TestAgent;
pub use doc_page::{DocExample, DocPage};
pub use domain_cluster::{KUBE_DNS, name_of};
pub use gossip::{CLUSTER, write_key};
pub use gossip_ca::{CertSubject, TestCa};
pub use ingress_site::{HTTP, IngressSite};
pub use kernel_peer::Vxlan;
pub use memif::{MEMIF_CONFIG, MemifApp};
pub use namespace::{Namespace, Process};
pub use node_local_dns::NODE_LOCAL_DNS;
pub use object_source::ObjectSource;
pub use ovs::OpenVswitch;
pub use pair::{NodePair, bpftool};
pub use pod::{Node, Pod};
pub use programs::{ingress, plugin};
pub use replies::decode;
pub use request_stream::RequestStream;
pub use scripts::{PYTHON, script};
pub use service_topology::{SERVICE, expected_source};
pub use spoofing::PayloadListener;
pub use systemd_machine::SystemdMachine;
pub use testbed::Testbed;
pub use timing::{rounds, wait_for};
pub use topology::{Topology, TopologyBuilder};
pub use traffic::*;
pub use watchdog::prefix_of;
