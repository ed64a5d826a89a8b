//! Ends the flows that a conntrack helper has expected, once a policy denies their control
//! connection. nftables cannot see that connection, so it allows such a flow while it has its entry.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use tokio::sync::watch;
use tracing::warn;
use viaduct_ir::{DirectionRules, DomainSet, Frontend, PolicyPeers, Services};
use viaduct_netlink::{ControlConnection, delete_expected_flows};
use viaduct_nftables::LiveSets;
use viaduct_policy::ruleset::PolicyRuleset;
use viaduct_services::ruleset::ServiceRuleset;

use super::quota_samples::PAUSE_FACTOR;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The installed policies and Services.
#[derive(Debug, Default)]
struct Installed {
    ruleset: Arc<PolicyRuleset>,
    services: Services,
}

/// The handle of the task that deletes the entries.
#[derive(Debug)]
pub(super) struct ExpectedFlows {
    /// The addresses that the pods have resolved.
    learned: LiveSets,
    generation: Option<u32>,
    rulesets: Option<watch::Sender<Installed>>,
}

impl ExpectedFlows {
    pub(super) const fn new(learned: LiveSets) -> Self {
        Self {
            learned,
            generation: None,
            rulesets: None,
        }
    }

    /// Starts a search if the installed `ruleset` may be stricter than the last one.
    pub(super) fn revalidate(
        &mut self,
        ruleset: &Arc<PolicyRuleset>,
        services: Option<&ServiceRuleset>,
    ) {
        let is_known = self.generation.replace(ruleset.generation) == Some(ruleset.generation);
        let sender = self.rulesets.get_or_insert_with(|| {
            let (sender, receiver) = watch::channel(Installed::default());
            tokio::spawn(run(receiver, self.learned.clone()));
            sender
        });
        sender.send_if_modified(|current| {
            current.ruleset.clone_from(ruleset);
            current.services = services.map(|it| it.services.clone()).unwrap_or_default();
            !is_known && !ruleset.policies.isolated.is_empty()
        });
    }
}

async fn run(mut changes: watch::Receiver<Installed>, learned: LiveSets) {
    while changes.changed().await.is_ok() {
        let began = Instant::now();
        let is_stale = |control| is_denied(&changes.borrow(), &learned, control);
        if let Err(error) = delete_expected_flows(is_stale).await {
            warn!(%error, "cannot end the RELATED flows of the connections that policies deny");
            tokio::time::sleep(RETRY_INTERVAL).await;
            changes.mark_changed();
            continue;
        }
        tokio::time::sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
}

/// Returns whether the policies deny a control connection, on every port that it may have had.
fn is_denied(installed: &Installed, learned: &LiveSets, control: ControlConnection) -> bool {
    let (ruleset, policies) = (&installed.ruleset, &installed.ruleset.policies);
    let (client, server) = (control.client.ip(), control.server);
    let is_resolved = |names: &DomainSet| {
        let element = ruleset.domain_element(names, client, server);
        element.is_some_and(|(set, element)| learned.contains(&set, &element))
    };
    let egress = (policies.isolated.get(&client)).and_then(|it| it.egress.as_deref());
    let egress = egress.map(|it| with_resolved_domains(it, is_resolved));
    let ingress = (policies.isolated.get(&server)).and_then(|it| it.ingress.as_deref());
    let sides = [(egress.as_ref(), server), (ingress, client)];
    let mut ports = server_ports(&installed.services, control);
    if ports.is_empty() {
        ports = distinct_ports(sides.iter().filter_map(|(rules, _)| *rules));
    }
    let denies = |port| {
        sides.iter().any(|(rules, peer)| {
            rules.is_some_and(|it| !it.accepts(&policies.sets, *peer, control.protocol, port))
        })
    };
    ports.into_iter().all(denies) && client != server && !is_own_address(client)
}

/// Returns the server's port according to conntrack, or else to the Service. Returns none if neither
/// knows it.
fn server_ports(services: &Services, control: ControlConnection) -> BTreeSet<u16> {
    if let Some(port) = control.server_port {
        return [port].into();
    }
    let service = services.get(&Frontend {
        address: control.to.ip(),
        protocol: control.protocol,
        port: control.to.port(),
    });
    let backends = service.into_iter().flat_map(|it| it.all_backends());
    let own = backends.filter(|it| it.ip() == control.server);
    own.map(|it| it.port()).collect()
}

/// Returns one port of each range that all of `rules` treat alike.
fn distinct_ports<'a>(rules: impl Iterator<Item = &'a DirectionRules>) -> BTreeSet<u16> {
    let matches = rules.flat_map(|it| it.admin.iter().chain(&it.regular));
    let ranges = matches.flat_map(|(_, it)| it.ports.iter().flatten());
    let starts = ranges.flat_map(|it| [it.first, it.last.saturating_add(1)]);
    starts.chain([1]).collect()
}

/// Returns `rules` for one server. Its resolved domain peers match, and the others never do.
fn with_resolved_domains(
    rules: &DirectionRules,
    is_resolved: impl Fn(&DomainSet) -> bool,
) -> DirectionRules {
    let mut rules = rules.clone();
    let all = rules.admin.iter_mut().chain(&mut rules.regular);
    for peers in all.flat_map(|it| &mut it.1.peers) {
        if matches!(&*peers, PolicyPeers::Domains(names) if is_resolved(names)) {
            *peers = PolicyPeers::All;
        }
    }
    rules
}

/// Returns whether `address` is this node's, which may always connect to its pods.
fn is_own_address(address: IpAddr) -> bool {
    let mut own = getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(|it| it.address);
    own.any(|it| match address {
        IpAddr::V4(ip) => it.as_sockaddr_in().is_some_and(|it| it.ip() == ip),
        IpAddr::V6(ip) => it.as_sockaddr_in6().is_some_and(|it| it.ip() == ip),
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use viaduct_ir::{Isolation, Policies, PolicyAction, PolicyPortRange, Protocol, RuleMatch};
    use viaduct_policy::ruleset::PolicyRules;

    use super::*;

    #[test]
    fn a_domain_rule_allows_only_its_addresses_and_ports() {
        let pod = IpAddr::from([10, 244, 1, 2]);
        let [resolved, other] = [7, 8].map(|it: u8| IpAddr::from([198, 51, 100, it]));
        let names = Arc::new(DomainSet::new(["files.test"]));
        let allowed = RuleMatch {
            peers: vec![PolicyPeers::Domains(Arc::clone(&names))],
            ports: Some(vec![PolicyPortRange {
                protocol: Protocol::Udp,
                first: 69,
                last: 69,
            }]),
            ..RuleMatch::default()
        };
        let egress = DirectionRules {
            admin: vec![(PolicyAction::Accept, allowed)],
            ..DirectionRules::default()
        };
        let isolation = Isolation {
            ingress: None,
            egress: Some(Arc::new(egress)),
        };
        let mut policies = Policies::default();
        policies.isolated.insert(pod, Arc::new(isolation));
        let ruleset = PolicyRules::new(&Arc::new(policies), &[]).ruleset();

        let (learned, mut sets) = (LiveSets::default(), ruleset.table.clone());
        let (set, element) = ruleset.domain_element(&names, pod, resolved).unwrap();
        sets.insert(&set, element);
        learned.set_desired(sets, 1);
        let installed = Installed {
            ruleset: Arc::new(ruleset),
            ..Installed::default()
        };
        for (server, server_port, wanted) in [
            (resolved, Some(69), false),
            (resolved, Some(70), true),
            (other, Some(69), true),
            (resolved, None, false),
            (other, None, true),
        ] {
            let control = ControlConnection {
                protocol: Protocol::Udp,
                client: SocketAddr::new(pod, 40_000),
                to: SocketAddr::from(([10, 96, 0, 1], 70)),
                server,
                server_port,
            };
            let denies = is_denied(&installed, &learned, control);
            assert_eq!(denies, wanted, "{control:?}");
        }
    }
}
