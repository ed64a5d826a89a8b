//! Walks three nodes through a cluster's life, while a client uses its load-balancer IPs. The table
//! in docs/load-balancer.md states the outcome, and [`Rig::step`] checks it after every change.

mod client;
mod model;
mod rig;

use model::{Announcement, CLUSTER, DAEMON_SET, Endpoint, Kubelet, SINGLE, VICTIM, Variant};
use rig::Rig;

/// Pods are numbered by node: the first generation from 0, and the second from here.
const NEW: usize = 3;

fn start_pod(rig: &mut Rig, services: &[usize], pod: usize) {
    rig.step(&format!("pod {pod} of {services:?} is ready"), |it| {
        it.model.set(services, pod, Endpoint::Ready);
    });
}

fn delete_pod(rig: &mut Rig, services: &[usize], pod: usize) {
    for state in [Endpoint::Terminating, Endpoint::Absent] {
        rig.step(&format!("pod {pod} of {services:?} is {state:?}"), |it| {
            it.model.set(services, pod, state);
        });
    }
}

/// A Deployment starts the new pod first, and a DaemonSet deletes the old one first.
fn rolling_update(rig: &mut Rig) {
    for node in 0..3 {
        start_pod(rig, &[CLUSTER], NEW + node);
        delete_pod(rig, &[CLUSTER, DAEMON_SET], node);
        start_pod(rig, &[DAEMON_SET], NEW + node);
    }
    start_pod(rig, &[SINGLE], NEW + VICTIM);
    delete_pod(rig, &[SINGLE], 0);
}

fn scale_to_zero_and_back(rig: &mut Rig) {
    for node in 0..VICTIM {
        delete_pod(rig, &[CLUSTER], NEW + node);
    }
    delete_pod(rig, &[CLUSTER, SINGLE], NEW + VICTIM);
    rig.await_refusal(CLUSTER);
    start_pod(rig, &[CLUSTER, SINGLE], NEW + VICTIM);
    for node in 0..VICTIM {
        start_pod(rig, &[CLUSTER], NEW + node);
    }
}

/// The documented maintenance procedure. The drain leaves the DaemonSet's pod.
fn drain_and_reboot(rig: &mut Rig) {
    rig.step("cordon", |it| it.model.cordoned = true);
    start_pod(rig, &[SINGLE], NEW);
    delete_pod(rig, &[CLUSTER, SINGLE], NEW + VICTIM);
    power_off(rig);
    rig.step("boot", Rig::boot);
    rig.step("uncordon", |it| it.model.cordoned = false);
    start_pod(rig, &[CLUSTER, DAEMON_SET], NEW + VICTIM);
}

/// The kubelet's graceful node shutdown, without a drain.
fn shut_down_and_boot(rig: &mut Rig) {
    rig.step("the kubelet reports a shutdown", |it| {
        it.model.kubelet = Kubelet::ShuttingDown;
    });
    delete_pod(rig, &[CLUSTER, DAEMON_SET], NEW + VICTIM);
    power_off(rig);
    rig.step("boot", Rig::boot);
    start_pod(rig, &[CLUSTER, DAEMON_SET], NEW + VICTIM);
}

fn power_off(rig: &mut Rig) {
    rig.step("the shutdown stops the agent", |it| {
        it.stop_agent(VICTIM);
        it.model.is_up = false;
    });
    rig.step("power off", |it| it.set_link("down"));
    rig.step("the Node is not ready", |it| it.model.time_out_node());
}

fn fail_and_recover(rig: &mut Rig, name: &str, fail: fn(&mut Rig), recover: fn(&mut Rig)) {
    rig.await_failure_detection();
    rig.step(name, |it| {
        it.expect_loss();
        fail(it);
        it.model.is_up = false;
        if it.model.variant.announcement == (Announcement::Layer2 { gossip: false }) {
            it.model.kubelet = Kubelet::Unreachable;
        }
    });
    rig.step("the Node is not ready", |it| it.model.time_out_node());
    rig.step("the node returns", recover);
    start_pod(rig, &[CLUSTER, DAEMON_SET], NEW + VICTIM);
}

fn upgrade_agents(rig: &mut Rig) {
    for node in 0..3 {
        rig.step(&format!("agent {node} stops"), |it| it.stop_agent(node));
        rig.step(&format!("agent {node} starts"), |it| it.start_agent(node));
    }
}

fn live(announcement: Announcement, forwarding: &'static str, on_cordon: Option<&'static str>) {
    let variant = Variant {
        announcement,
        forwarding,
        on_cordon,
    };
    let rig = &mut Rig::start(variant, None);
    rolling_update(rig);
    scale_to_zero_and_back(rig);
    drain_and_reboot(rig);
    shut_down_and_boot(rig);
    fail_and_recover(rig, "power loss", Rig::cut_power, Rig::boot);
    fail_and_recover(
        rig,
        "underlay loss",
        |it| it.set_link("down"),
        Rig::reconnect,
    );
    rig.await_failure_detection();
    upgrade_agents(rig);
}

const BGP: Announcement = Announcement::Bgp { bfd: true };
const LAYER2: Announcement = Announcement::Layer2 { gossip: true };

#[test]
fn snat_bgp() {
    live(BGP, "snat", None);
}

#[test]
fn snat_layer2() {
    live(LAYER2, "snat", None);
}

#[test]
fn dsr_bgp() {
    live(BGP, "dsr", None);
}

#[test]
fn dsr_layer2() {
    live(LAYER2, "dsr", None);
}

#[test]
fn cordon_keeps_bgp_routes() {
    live(BGP, "snat", Some("keep"));
}

#[test]
fn cordon_moves_layer2_without_gossip() {
    live(Announcement::Layer2 { gossip: false }, "snat", Some("move"));
}

#[test]
#[ignore = "needs the binary of release 301a4f9d: ./dev test mixed"]
fn upgrade_from_the_release() {
    let released = std::env::var("VIADUCT_RELEASED").expect("the released binary");
    for (announcement, forwarding) in [(Announcement::Bgp { bfd: false }, "snat"), (LAYER2, "dsr")]
    {
        let variant = Variant {
            announcement,
            forwarding,
            on_cordon: None,
        };
        upgrade_agents(&mut Rig::start(variant, Some(&released)));
    }
}
