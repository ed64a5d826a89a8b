//! One sync pass over the kernel fallback: devices, sysctls, entries and the nftables table.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use tracing::info;
use viaduct_netlink::{IfindexNames, Kernel, KernelError, LinkInfo, VxlanDevice};
use viaduct_nftables::{Table, check_interface_name};

use super::address_owners::PodState;
use super::device::{DevicePlan, PlannedDevice};
use super::egress_entries::EgressInputs;
use super::inputs::{EntryInputs, PodLink, VxlanIfindexes, with_own_interfaces};
use super::plan::UnderlayLink;
use super::sync_entries::interface_names;
use super::{Fallback, FallbackError, closed_connections};
use crate::host_firewall::FirewallProbes;
use crate::next_hop::IPV6_MIN_MTU;
use crate::options::{AgentOptions, FallbackOptions, NetworkOptions};
use crate::rules_first::{PodGate, RulesetEvent};
use crate::ruleset::conntrack_quota::ConntrackTable;
use crate::ruleset::{self, ClusterRules, RulesetInterfaces};
use crate::sysctls::conntrack_size;
use crate::sysctls::plan::{SysctlInputs, plan_sysctls};

impl Fallback {
    /// Runs one pass that syncs the kernel with the desired state, and returns the non-fatal
    /// problems that occurred.
    ///
    /// # Errors
    ///
    /// Fails if no VXLAN device can be set up.
    pub(super) async fn sync(
        &mut self,
        kernel: &Kernel,
        options: &AgentOptions,
        fallback: &FallbackOptions,
        network: &NetworkOptions,
    ) -> Result<Vec<String>, FallbackError> {
        let (links, devices) = kernel.links().await?;
        let options = &*with_own_interfaces(options, &links);
        let Some(underlay) = links.iter().find(|l| l.name == options.underlay.name) else {
            return Ok(vec![format!(
                "underlay interface {} does not exist",
                options.underlay.name
            )]);
        };
        if options.underlay.awaits_encryption(underlay.index) {
            return Err(FallbackError::AwaitsEncryption);
        }
        let underlay = UnderlayLink {
            index: underlay.index,
            mtu: options.underlay.vxlan_mtu(underlay.mtu),
        };
        let DevicePlan {
            pods: planned,
            errors: mut unfit,
            dsr: clients,
            egress,
            mut extra_errors,
        } = DevicePlan::new(options, fallback, network, &links, &devices, underlay);
        // At runtime, one family's device is useful without the other's. At startup, any conflict
        // with the configuration is fatal.
        if (self.state.is_starting() || planned.is_empty())
            && let Some(error) = unfit.pop()
        {
            return Err(error);
        }
        let names: Vec<&str> = planned.iter().map(|(_, it)| it.name.as_str()).collect();
        let all_names: Vec<&str> = (planned.iter().chain(&clients).chain(&egress))
            .map(|(_, it)| it.name.as_str())
            .collect();
        check_interface_name(&options.underlay.name)?;
        names.iter().copied().try_for_each(check_interface_name)?;
        self.record_names(&names, &all_names);
        self.status.adopted = planned.iter().any(|(_, device)| device.adopted());
        self.nodes.update(&options.routes);
        self.shaping.sync(kernel, options, &links).await;
        let pod_state = PodState::of(self);
        let pods = &options.interfaces;
        self.owners.update(pods, &links, pod_state).await;
        let table = self.desired_table(options, fallback, network, &links, &planned);
        let probes = self.probes(options, network, &names);
        if !self.state.has_synced() {
            // Install the table before the kernel can forward any packet.
            self.firewall
                .set_desired(table.clone(), probes.clone(), Instant::now());
            if self.state.is_starting() {
                self.firewall.wait_until_settled().await;
            }
            if !self.firewall.table.is_installed_or_failed() {
                return Ok(self.firewall.problems());
            }
        }
        let indexes = self.sync_devices(kernel, &planned).await?;
        let dsr_devices = self.sync_extra(kernel, &clients, &mut extra_errors).await;
        let egress = self.sync_extra(kernel, &egress, &mut extra_errors).await;
        if unfit.is_empty() {
            remove_stale(kernel, &devices, &all_names).await?;
        }
        let pods = self.routable_pods(options, &links);
        self.record_interfaces(indexes, egress, &pods);
        let plan = self.egress.as_deref();
        self.uplinks.update(kernel, plan, underlay.index).await?;
        let (mut problems, v6) = self.sync_sysctls(options, network, &links, &all_names, &pods);
        self.overlaps.start_if_due(options);
        problems.extend(self.owners.problems());
        problems.extend((unfit.iter().chain(&extra_errors)).map(ToString::to_string));
        let small = ipv6_mtu_problem(&planned);
        let device_v6 = small.is_none();
        problems.extend(small.filter(|_| v6 && network.overlay_v6().is_some()));
        let overlaps = &self.overlaps.found;
        problems.extend(overlaps.errors.iter().chain(&overlaps.warnings).cloned());
        let inputs = EntryInputs {
            network,
            routes: &options.routes,
            narrow_paths: &self.narrow_paths,
            devices: indexes,
            dsr_devices,
            pods: &pods,
            v6,
            device_v6,
            spared: &overlaps.exempt_prefixes,
        };
        let hosts = self.policies().is_some_and(|it| it.policies.host.is_some());
        let mut changed = self.desired.update_with_hosts(&inputs, hosts);
        let egress = self.egress_inputs(options, egress, underlay.index, v6 && device_v6);
        changed.extend(self.desired.update_egress(egress));
        problems.extend(self.desired.conflicts().iter().cloned());
        let names = names_with_devices(&links, &planned, indexes);
        let devices = self.devices.clone();
        self.sync_entries(kernel, &devices, &names, changed).await?;
        problems.extend(self.failed_entries.values().cloned());
        // Rules may be removed only after the routes that they guard.
        self.firewall.set_desired(table, probes, Instant::now());
        self.state = self.state.next(RulesetEvent::PassCompleted);
        problems.extend(self.firewall.problems());
        if self.firewall.table.is_settled() {
            self.flush_conntrack();
        }
        Ok(problems)
    }

    /// Records the names of the VXLAN devices for pods, and of all VXLAN devices.
    fn record_names(&mut self, names: &[&str], all_names: &[&str]) {
        self.status.device = (!names.is_empty()).then(|| names.join(" and "));
        self.status.devices = names.iter().map(ToString::to_string).collect();
        self.status.all_devices = all_names.iter().map(ToString::to_string).collect();
    }

    fn egress_inputs(
        &self,
        options: &AgentOptions,
        devices: VxlanIfindexes,
        underlay: u32,
        has_v6: bool,
    ) -> Option<EgressInputs> {
        let plan = self.egress.clone()?;
        let own = options.default_network()?.own_addresses();
        Some(EgressInputs {
            devices,
            underlay,
            own: own.filter(|it| it.is_ipv4() || has_v6).collect(),
            routes: (!plan.served.is_empty()).then(|| Arc::clone(&options.routes)),
            narrow_paths: Arc::clone(&self.narrow_paths),
            uplinks: self.uplinks.all.clone(),
            plan,
        })
    }

    /// Deletes the conntrack entries that the installed rules have made stale.
    fn flush_conntrack(&mut self) {
        self.stale_conntrack.flush();
        if let Some(ruleset) = &self.policies {
            self.expected_flows
                .revalidate(ruleset, self.services.as_deref());
        }
        if let (Some(ruleset), Some(flowtables)) = (&self.policies, &self.flowtables) {
            flowtables.policies.send_if_modified(|it| {
                !Arc::ptr_eq(&std::mem::replace(it, Arc::clone(&ruleset.policies)), it)
            });
        }
    }

    /// Records the interfaces whose kernel entries the fallback maintains.
    fn record_interfaces(
        &mut self,
        indexes: VxlanIfindexes,
        egress: VxlanIfindexes,
        pods: &[PodLink<'_>],
    ) {
        let devices: BTreeSet<u32> = indexes.iter().chain(egress.iter()).collect();
        if devices != self.devices {
            self.cache.invalidate();
        }
        self.interfaces = pods.iter().map(|pod| pod.index).collect();
        self.interfaces.extend(&devices);
        self.devices = devices;
        self.by_family = indexes;
        self.egress_devices = egress;
    }

    /// Builds the desired nftables table for the given VXLAN devices.
    fn desired_table(
        &self,
        options: &AgentOptions,
        fallback: &FallbackOptions,
        network: &NetworkOptions,
        links: &[LinkInfo],
        devices: &[(IpAddr, PlannedDevice<'_>)],
    ) -> Table {
        let names: Vec<&str> = devices.iter().map(|(_, it)| it.name.as_str()).collect();
        let mut table = ruleset::build_table(
            options,
            &self.macs,
            &self.nodes,
            network,
            RulesetInterfaces {
                overlay: &names,
                nat_tracked: &self.nat_tracked_names(links, &options.underlay.name),
                unshaped: &self.shaping.failed_interfaces(),
                overlay_mtu: devices.iter().map(|(_, it)| it.mtu()).min().unwrap_or(0),
            },
            fallback.masquerade.then_some(&*fallback.masquerade_exempt),
            ClusterRules {
                services: self.services.as_ref().map(|it| &it.table),
                policies: self.policies.as_deref(),
                dns: Some(&self.dns),
                egress: self.egress.as_deref(),
                routed_prefixes: &self.routed_prefixes,
                lacks_zones: self.lacks_zones,
                marks_forwarded: self.firewall.forward_rule.needs_mark(),
                has_flowtable: self.has_flowtable(),
                conntrack: conntrack_size::current()
                    .map(|size| ConntrackTable::new(size, closed_connections::longest_timeout())),
            },
        );
        self.owners.fill(&mut table);
        table
    }

    /// Syncs devices that pod traffic does not need, and adds a failure to `errors`.
    async fn sync_extra(
        &mut self,
        kernel: &Kernel,
        planned: &[(IpAddr, PlannedDevice<'_>)],
        errors: &mut Vec<FallbackError>,
    ) -> VxlanIfindexes {
        let indexes = self.sync_devices(kernel, planned).await;
        indexes.map_err(|it| errors.push(it)).unwrap_or_default()
    }

    async fn sync_devices(
        &mut self,
        kernel: &Kernel,
        planned: &[(IpAddr, PlannedDevice<'_>)],
    ) -> Result<VxlanIfindexes, FallbackError> {
        let mut indexes = VxlanIfindexes::default();
        for (own, device) in planned {
            let index = self.sync_device(kernel, device).await?;
            if own.is_ipv4() {
                indexes.v4 = Some(index);
            } else {
                indexes.v6 = Some(index);
            }
        }
        Ok(indexes)
    }

    fn probes(
        &self,
        options: &AgentOptions,
        network: &NetworkOptions,
        names: &[&str],
    ) -> FirewallProbes {
        // Check whether eBPF programs track the kernel-NATed connections to other nodes. At startup
        // they are not attached yet.
        let lacks_programs = !self.state.is_starting() && !self.devices.is_empty();
        let mut probes = FirewallProbes::new(options, network, names);
        if let Some(plan) = (self.policies.as_ref()).and_then(|it| it.policies.dns_proxy.as_ref()) {
            probes.add_dns_proxy(options, plan);
        }
        probes.appends_rule &= self.firewall.forward_rule.error().is_none();
        probes.hides_clients = self.policies.is_some()
            && lacks_programs
            && self.devices.is_disjoint(&self.nat_tracked);
        probes
    }

    /// Returns the names of the interfaces on which eBPF programs track kernel-NATed connections.
    /// The underlay interface is excluded. A previous agent might have left an eBPF program on the
    /// underlay, but that program sees only reply packets.
    fn nat_tracked_names<'a>(&self, links: &'a [LinkInfo], underlay: &str) -> Vec<&'a str> {
        let followed = links
            .iter()
            .filter(|it| self.nat_tracked.contains(&it.index));
        let followed = followed.filter(|it| it.name != underlay);
        followed.map(|it| &*it.name).collect()
    }

    /// Returns the pods for which kernel routes can be installed. A pod qualifies if its interface
    /// is up and the pod is not waiting for its nftables rules (its [`PodGate`] is open).
    fn routable_pods<'a>(
        &mut self,
        options: &'a AgentOptions,
        links: &[LinkInfo],
    ) -> Vec<PodLink<'a>> {
        let by_name: HashMap<&str, &LinkInfo> =
            links.iter().map(|link| (&*link.name, link)).collect();
        let mut pods = Vec::new();
        for pod in &options.interfaces {
            let Some(&link) = by_name.get(&*pod.interface) else {
                continue;
            };
            let is_selected = |address| {
                self.policies()
                    .is_some_and(|it| it.policies.selects(address))
                    || (self.egress.as_ref()).is_some_and(|it| it.pods.contains_key(address))
            };
            let selected = pod.network == 0 && pod.addresses.iter().any(is_selected);
            let gate = self.gates.entry(link.index).or_default();
            *gate = gate.next(self.firewall.pod_rules(&pod.interface), selected);
            pods.push((link, pod));
        }
        let there: BTreeSet<u32> = pods.iter().map(|(link, _)| link.index).collect();
        self.gates.retain(|index, _| there.contains(index));
        pods.retain(|(link, _)| link.up && self.gates.get(&link.index) == Some(&PodGate::Open));
        let of = |(link, pod): (&LinkInfo, &'a _)| PodLink {
            index: link.index,
            pod,
        };
        pods.into_iter().map(of).collect()
    }

    /// Applies the required sysctls. Returns the problems that were found, and a flag that is
    /// `true` if the host has IPv6.
    fn sync_sysctls(
        &mut self,
        options: &AgentOptions,
        network: &NetworkOptions,
        links: &[LinkInfo],
        devices: &[&str],
        pods: &[PodLink<'_>],
    ) -> (Vec<String>, bool) {
        let numbers = links.iter().map(|link| (&*link.name, link.index));
        self.sysctls.update_links(numbers);
        let pods = pods.iter().map(|link| link.pod);
        let mut interfaces = SysctlInputs::new(&options.underlay.name, network, devices, pods);
        interfaces.services = self.services.is_some();
        interfaces.policies = self.policies.is_some();
        let own: BTreeSet<&str> = options.interfaces.iter().map(|it| &*it.interface).collect();
        interfaces.host_interfaces = (links.iter().map(|link| &*link.name))
            .filter(|name| !own.contains(name) && !devices.contains(name))
            .filter(|name| !name.starts_with(ruleset::OWN_INTERFACE_PREFIX))
            .collect();
        let is_uplink = |it: &&LinkInfo| self.uplinks.all.iter().any(|up| up.interface == it.index);
        interfaces.uplinks = links.iter().filter(is_uplink).map(|it| &*it.name).collect();
        interfaces.requires_encryption = options.underlay.requires_encryption();
        if options.fallback.as_ref().is_some_and(|it| it.masquerade) || self.egress.is_some() {
            interfaces.masqueraded = &network.pod_prefixes;
        }
        if self.firewall.table.has_failed() {
            // Without the table, `route_localnet` would let these pods reach listeners on the
            // host's 127.0.0.1.
            interfaces.host_ports.clear();
        }
        let needs = plan_sysctls(&interfaces, |name| self.sysctls.original(name));
        let mut problems = self.sysctls.apply(&needs.set);
        if self.services.is_some() {
            problems.extend(self.sysctls.raise(&conntrack_size::minimums()));
        }
        problems.extend(needs.host_problems);
        (problems, needs.v6)
    }
}

/// Returns the names of `links`, and of the VXLAN devices, which may be newer.
fn names_with_devices(
    links: &[LinkInfo],
    planned: &[(IpAddr, PlannedDevice<'_>)],
    indexes: VxlanIfindexes,
) -> IfindexNames {
    let mut names = interface_names(links);
    for (own, device) in planned {
        let index = indexes.for_vtep(*own);
        names.extend(index.map(|index| (index, device.name.clone())));
    }
    names
}

/// Removes Viaduct's VXLAN devices that are not in `names`.
async fn remove_stale(
    kernel: &Kernel,
    devices: &[VxlanDevice],
    names: &[&str],
) -> Result<(), KernelError> {
    for stale in devices.iter().filter(|found| found.is_ours()) {
        if !names.contains(&&*stale.link.name) {
            info!(
                device = stale.link.name,
                "removing a VXLAN device that no route needs"
            );
            kernel.remove_link(&stale.link).await?;
        }
    }
    Ok(())
}

/// Returns a message if a device's MTU is too small for IPv6.
fn ipv6_mtu_problem(devices: &[(IpAddr, PlannedDevice<'_>)]) -> Option<String> {
    let devices = devices.iter().map(|(_, device)| device);
    let small = devices.min_by_key(|device| device.mtu())?;
    let (name, mtu) = (&small.name, small.mtu());
    (mtu < IPV6_MIN_MTU).then(|| {
        format!(
            "the kernel forwards no IPv6 between nodes: {name} has an MTU of {mtu}, and IPv6 \
             needs {IPV6_MIN_MTU}; use links with a larger MTU on the underlay"
        )
    })
}
