//! Extends deny rules to the granted sources of the pods that they select.
//!
//! Every other rule takes those sources for external clients.

use std::collections::BTreeSet;

use ipnet::IpNet;
use viaduct_ir::{PolicyAction, PolicyPeers, RuleMatch, gateway_address};
use viaduct_model::{ClusterRule, GrantedPod, ObjectName};

use super::SubjectCompiler;
use crate::Direction;

impl SubjectCompiler<'_> {
    /// Compiles the next rule of a ClusterNetworkPolicy tier. `decided` collects the granted pods
    /// that never reach the tier's later rules.
    pub(crate) fn tier_rule(
        &mut self,
        rule: &ClusterRule,
        decided: &mut BTreeSet<ObjectName>,
    ) -> Vec<RuleMatch> {
        let mut all = self.standard(&rule.about);
        if rule.action == PolicyAction::Deny {
            self.include_granted_sources(&mut all, decided);
        } else {
            for matched in all.iter().filter(|it| it.ports.is_none()) {
                let granted = self.pods.granted_peers(matched);
                decided.extend(granted.into_iter().map(|it| it.name.clone()));
            }
        }
        all
    }

    /// Adds the granted sources of the peers of `denials`, except those of the pods in `exempt`.
    pub(super) fn include_granted_sources(
        &self,
        denials: &mut [RuleMatch],
        exempt: &BTreeSet<ObjectName>,
    ) {
        let nodes = &self.pods.nodes;
        for denial in denials {
            let mut granted = self.pods.granted_peers(denial);
            granted.retain(|it| !exempt.contains(&it.name));
            let prefixes = granted.iter().flat_map(|it| &it.prefixes);
            let mut sources: BTreeSet<IpNet> = prefixes.copied().collect();
            sources.retain(|it| !GrantedPod::is_refused(it, nodes));
            if self.direction == Direction::Ingress {
                sources.extend(granted.iter().flat_map(|it| self.gateways_of(it)));
            }
            let blocks = sources.into_iter().map(|prefix| PolicyPeers::Block {
                prefix,
                except: Vec::new(),
            });
            denial.peers.extend(blocks);
        }
    }

    /// Returns the addresses to which another node SNATs the granted sources of its pod.
    fn gateways_of(&self, granted: &GrantedPod) -> Vec<IpNet> {
        let name = granted.pod.node.as_deref().filter(|it| *it != self.node);
        let node = name.and_then(|it| self.pods.nodes.get(it));
        let gateway = |prefix: &IpNet| gateway_address(&node?.prefixes, prefix.addr().is_ipv6());
        let gateways = granted.prefixes.iter().filter_map(gateway);
        let sources = gateways.flat_map(|it| self.pods.gateways.granted_sources(it));
        sources.map(IpNet::from).collect()
    }
}
