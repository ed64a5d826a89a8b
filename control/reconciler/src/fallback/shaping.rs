//! Enforces the pods' bandwidth limits with qdiscs.
//!
//! One bucket sees all packets of a limited direction, with or without the agent. The fast path
//! forwards none of them. With the kernel fallback, the kernel does, and nftables blocks a pod whose
//! qdiscs cannot be added.
//!
//! In any other network the workers forward them, so a *shaper* replaces the IFB device
//! (`router/bpf/tc/bandwidth.h`). A pod whose qdiscs cannot be added then gets eBPF policers,
//! because such nodes need not have nftables. If the tc programs cannot be attached either, a table
//! with only the blocking rules is the last resort.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::warn;
use viaduct_config::RateConfig;
use viaduct_ir::{Policer, Shaper};
use viaduct_netlink::{Kernel, KernelError, LinkInfo, RedirectTarget, TokenBucket};
use viaduct_nftables::{NftError, query};

use super::inputs::with_own_interfaces;
use crate::data_plane::{DataPlane, DataPlaneError};
use crate::interval::periodic;
use crate::options::{AgentOptions, InterfaceOptions};
use crate::ruleset::unshaped;
use crate::status::{ShapingDrops, ShapingStatus};

/// The IFB device or the shaper of a pod has this prefix, followed by the pod interface's ifindex in
/// hexadecimal.
const DEVICE_PREFIX: &str = "viaductb";
/// The prefix of a shaper's other end, which returns the packets.
const RETURN_PREFIX: &str = "viaductr";
/// The interval at which unchanged limits are read back. Qdiscs and filters send no events here.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The size of the largest GSO packet. The queue holds at least two.
const GSO_SIZE: u64 = 65_536;
/// The size of an Ethernet header with a VLAN tag.
const LINK_HEADER: u64 = 18;

/// The limits of one pod interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PodLimits {
    pod: String,
    link: LinkInfo,
    to_pod: Option<TokenBucket>,
    from_pod: Option<TokenBucket>,
    forwarder: Forwarder,
    /// The IFB device or the shaper, whose qdisc enforces `from_pod`.
    device: Option<LinkInfo>,
}

/// The datapath that forwards a limited pod's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Forwarder {
    /// The kernel fallback forwards all.
    Kernel,
    /// The workers forward between pods, and the kernel to hosts: the default network of a node
    /// without the kernel fallback.
    WorkersAndKernel,
    /// The workers forward all: an additional network.
    Workers,
}

impl Forwarder {
    fn of(pod: &InterfaceOptions, options: &AgentOptions) -> Self {
        if pod.has_fallback(options.fallback.is_some()) {
            Self::Kernel
        } else if pod.network == 0 {
            Self::WorkersAndKernel
        } else {
            Self::Workers
        }
    }
}

/// The limits of the last pass, by the pod interface's ifindex.
#[derive(Debug, Default)]
pub(crate) struct Shaping {
    applied: BTreeMap<u32, PodLimits>,
    /// The interfaces in `applied` whose limits could not be applied, each with the problem.
    failed: BTreeMap<u32, String>,
    /// The drops of their attached policers, by ifindex and [`Policer::is_from_pod`].
    policed: BTreeMap<(u32, bool), u64>,
    /// The interfaces that lack the tc program that sends packets to their shaper.
    bypass_shaper: BTreeSet<u32>,
    /// The interfaces that the table of last resort blocks, or `None` if that is unknown.
    blocked: Option<Vec<String>>,
    block_error: Option<String>,
    checked: Option<Instant>,
}

/// Returns a bucket that passes a full-sized frame, and queues 50 ms of traffic.
fn bucket(rate: RateConfig, mtu: u32) -> TokenBucket {
    let saturated = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
    let bytes_per_second = rate.bits_per_second / 8;
    TokenBucket {
        rate: bytes_per_second,
        burst: saturated((rate.burst_bits / 8).max(u64::from(mtu) + LINK_HEADER)),
        limit: saturated((bytes_per_second / 20).max(2 * GSO_SIZE)),
    }
}

/// Returns the IFB devices and shapers among `links`, by the ifindex of their pod's interface.
fn devices(links: &[LinkInfo]) -> BTreeMap<u32, &LinkInfo> {
    let devices = links
        .iter()
        .filter(|it| matches!(it.kind.as_deref(), Some("ifb" | "veth")));
    let pod = |name: &str| u32::from_str_radix(name.strip_prefix(DEVICE_PREFIX)?, 16).ok();
    devices
        .filter_map(|it| Some((pod(&it.name)?, it)))
        .collect()
}

impl Shaping {
    /// Runs [`sync`](Self::sync) if it has work that the kernel fallback does not depend on.
    pub(crate) async fn sync_without_fallback(
        &mut self,
        kernel: &Kernel,
        options: &AgentOptions,
    ) -> Result<(), KernelError> {
        let mut limited = options.interfaces.iter().filter(|it| it.has_limit());
        let is_clean = self.applied.is_empty() && self.checked.is_some();
        if limited.all(|it| Forwarder::of(it, options) == Forwarder::Kernel)
            && (options.fallback.is_some() || is_clean)
        {
            return Ok(());
        }
        let (links, _) = kernel.links().await?;
        self.sync(kernel, &with_own_interfaces(options, &links), &links)
            .await;
        Ok(())
    }

    /// Applies the pods' limits, and removes all others.
    pub(super) async fn sync(
        &mut self,
        kernel: &Kernel,
        options: &AgentOptions,
        links: &[LinkInfo],
    ) {
        let devices = devices(links);
        let limited = options.interfaces.iter().filter(|it| it.has_limit());
        let wanted = limited.filter_map(|pod| {
            let link = links.iter().find(|it| it.name == pod.interface)?;
            let limits = PodLimits {
                pod: pod.name.clone(),
                link: link.clone(),
                to_pod: pod.ingress.map(|it| bucket(it, link.mtu)),
                from_pod: pod.egress.map(|it| bucket(it, link.mtu)),
                forwarder: Forwarder::of(pod, options),
                device: devices.get(&link.index).copied().cloned(),
            };
            Some((link.index, limits))
        });
        let mut wanted: BTreeMap<_, _> = wanted.collect();
        let is_recent = |at: Instant| wanted.is_empty() || at.elapsed() < periodic(CHECK_INTERVAL);
        if wanted == self.applied && self.checked.is_some_and(is_recent) {
            return;
        }
        // Without the list, all qdiscs are rewritten.
        let shaped = kernel.shaped_interfaces().await.unwrap_or_default();
        let failed = std::mem::take(&mut self.failed);
        for (index, limits) in &mut wanted {
            let is_known = self.applied.get(index) == Some(&*limits) && !failed.contains_key(index);
            if let Err(error) = apply(kernel, limits, &shaped, is_known).await {
                if !failed.contains_key(index) {
                    warn!(pod = limits.pod, %error, "cannot apply a pod's bandwidth limit");
                }
                self.failed.insert(*index, error.to_string());
            }
        }
        let removed = remove_unwanted(kernel, &wanted, &devices, &shaped).await;
        if let Err(error) = &removed {
            warn!(%error, "cannot remove an unused bandwidth limit; will retry");
        }
        (self.applied, self.checked) = (wanted, removed.is_ok().then(Instant::now));
    }

    fn failed_pods(&self) -> impl Iterator<Item = &PodLimits> {
        self.failed.keys().filter_map(|it| self.applied.get(it))
    }

    /// Returns the interfaces of the kernel fallback's pods whose limits could not be applied.
    pub(super) fn failed_interfaces(&self) -> Vec<&str> {
        let failed = self
            .failed_pods()
            .filter(|it| it.forwarder == Forwarder::Kernel);
        failed.map(|it| &*it.link.name).collect()
    }

    /// Passes the shapers to the datapath. Gives policers to the pods whose qdiscs or shapers could
    /// not be added, and reads their drop counters.
    pub(crate) fn update_datapath(
        &mut self,
        data_plane: &mut impl DataPlane,
    ) -> Result<(), DataPlaneError> {
        let pods = || (self.applied.iter()).filter(|(_, it)| it.forwarder != Forwarder::Kernel);
        let mut shapers = Vec::new();
        for (&ifindex, pod) in pods().filter(|(it, _)| !self.failed.contains_key(it)) {
            if let (Some(_), Some(device)) = (pod.from_pod, &pod.device) {
                shapers.extend(device.mac.map(|mac| Shaper {
                    ifindex,
                    device: device.index,
                    mac: mac.0,
                }));
            }
        }
        let has_program = data_plane.set_shapers(&shapers).unwrap_or_else(|error| {
            let failed = shapers.iter().map(|it| (it.ifindex, error.to_string()));
            self.failed.extend(failed);
            Vec::new()
        });
        let bypassed = shapers.iter().zip(has_program).filter(|(_, has)| !has);
        self.bypass_shaper = bypassed.map(|(it, _)| it.ifindex).collect();
        let mut policers = Vec::new();
        for (&ifindex, pod) in pods().filter(|(it, _)| self.failed.contains_key(it)) {
            for (is_from_pod, bucket) in [(false, pod.to_pod), (true, pod.from_pod)] {
                policers.extend(bucket.map(|it| Policer {
                    ifindex,
                    is_from_pod,
                    bytes_per_second: it.rate,
                    burst_bytes: it.burst,
                }));
            }
        }
        let keys = policers.iter().map(|it| (it.ifindex, it.is_from_pod));
        self.policed.clear();
        let drops = keys.zip(data_plane.set_policers(&policers)?);
        self.policed = drops.filter_map(|(key, it)| Some((key, it?))).collect();
        Ok(())
    }

    /// Returns whether policers see all packets of a pod whose qdiscs could not be added.
    fn is_policed(&self, pod: &PodLimits) -> bool {
        let has_policer = |is_from_pod| self.policed.contains_key(&(pod.link.index, is_from_pod));
        pod.forwarder == Forwarder::Workers
            || ((pod.to_pod.is_none() || has_policer(false))
                && (pod.from_pod.is_none() || has_policer(true)))
    }

    /// Blocks the kernel's traffic of the pods that have neither qdiscs nor policers. Call this only
    /// without the kernel fallback, whose table has the same name.
    pub(crate) async fn block_unlimited(&mut self) {
        let unpoliced = self.failed_pods().filter(|it| !self.is_policed(it));
        let unshaped = self
            .bypass_shaper
            .iter()
            .filter_map(|it| self.applied.get(it));
        let unshaped = unshaped.filter(|it| it.link.up);
        let wanted: Vec<_> = unpoliced
            .chain(unshaped)
            .map(|it| it.link.name.clone())
            .collect();
        let is_known = self.blocked.as_ref() == Some(&wanted);
        if is_known && wanted.is_empty() {
            return;
        }
        let result = block(&wanted, is_known).await;
        self.blocked = result.is_ok().then_some(wanted);
        self.block_error = result.err().map(|it| it.to_string());
    }

    /// Reads the qdiscs' drop counters, and lists the pods that lack a qdisc.
    pub(crate) async fn status(&self, kernel: &Kernel) -> Result<ShapingStatus, KernelError> {
        if self.applied.is_empty() {
            return Ok(ShapingStatus::default());
        }
        let shaped = kernel.shaped_interfaces().await?;
        let count = |link: &LinkInfo| shaped.get(&link.index).copied().map_or(0, u64::from);
        let policed = |key: (u32, bool)| self.policed.get(&key).copied().unwrap_or(0);
        let drops = |it: &PodLimits| ShapingDrops {
            to_pod: count(&it.link) + policed((it.link.index, false)),
            from_pod: it.device.as_ref().map_or(0, count) + policed((it.link.index, true)),
        };
        let error =
            |it: &PodLimits| Some((it.pod.clone(), self.failed.get(&it.link.index)?.clone()));
        let pods = || self.applied.values();
        Ok(ShapingStatus {
            drops: pods().map(|it| (it.pod.clone(), drops(it))).collect(),
            failed: pods().filter_map(error).collect(),
            policed: (self.failed_pods().filter(|it| self.is_policed(it)))
                .map(|it| it.pod.clone())
                .collect(),
            block_error: self.block_error.clone(),
        })
    }
}

/// Writes the table that blocks `interfaces`, or removes it if there are none. `is_known` says that
/// the last table had the same ones.
async fn block(interfaces: &[String], is_known: bool) -> Result<(), NftError> {
    let exists = query::table_comment().await?.as_deref() == Some(unshaped::TABLE_COMMENT);
    if interfaces.is_empty() && exists {
        query::delete_table().await?;
    } else if !(interfaces.is_empty() || exists && is_known) {
        query::replace_table(unshaped::table(interfaces)).await?;
    }
    Ok(())
}

/// Removes the qdiscs, filters and devices of all limits, and the table of last resort.
pub(crate) async fn remove_all(kernel: &Kernel, links: &[LinkInfo]) -> Result<(), KernelError> {
    if let Err(error) = block(&[], false).await {
        warn!(%error, "cannot unblock the pods whose bandwidth limits failed");
    }
    let shaped = kernel.shaped_interfaces().await?;
    remove_unwanted(kernel, &BTreeMap::new(), &devices(links), &shaped).await
}

/// Adds what is missing of one pod's limits. Unless they are unchanged, as `is_known` says, also
/// rewrites the existing qdiscs, which refills their buckets.
async fn apply(
    kernel: &Kernel,
    limits: &mut PodLimits,
    shaped: &BTreeMap<u32, u32>,
    is_known: bool,
) -> Result<(), KernelError> {
    let is_current = |link: &LinkInfo| is_known && shaped.contains_key(&link.index);
    let pod = &limits.link;
    if let Some(bucket) = limits.to_pod.filter(|_| !is_current(pod)) {
        kernel.set_token_bucket(pod, bucket).await?;
    }
    let Some(bucket) = limits.from_pod else {
        return Ok(());
    };
    let needs_ifb = limits.forwarder == Forwarder::Kernel;
    let is_usable = |it: &LinkInfo| it.carrier && (it.kind.as_deref() == Some("ifb")) == needs_ifb;
    let name = format!("{DEVICE_PREFIX}{:x}", pod.index);
    let return_name = format!("{RETURN_PREFIX}{:x}", pod.index);
    let is_new = !limits.device.as_ref().is_some_and(is_usable);
    let device = match limits.device.take() {
        Some(device) if !is_new => device,
        unusable => {
            // A filter for a deleted device drops every packet.
            kernel.remove_ingress_redirect(pod.index).await?;
            if let Some(device) = unusable {
                kernel.remove_link(&device).await?;
            }
            if needs_ifb {
                kernel.add_ifb(&name).await?
            } else {
                kernel.add_shaper(&name, &return_name).await?
            }
        }
    };
    let device = &*limits.device.insert(device);
    if !is_current(device) {
        kernel.set_token_bucket(device, bucket).await?;
    }
    let (from, to) = if needs_ifb {
        (pod.clone(), RedirectTarget::Egress(device.index))
    } else {
        (
            kernel.link_by_name(&return_name).await?,
            RedirectTarget::Ingress(pod.index),
        )
    };
    // A failed read must not block a pod whose filter was in place.
    let redirects = kernel.redirects_ingress(from.index).await;
    if !redirects.unwrap_or(is_known && !is_new) {
        kernel.redirect_ingress(&from, to).await?;
    }
    Ok(())
}

async fn remove_unwanted(
    kernel: &Kernel,
    wanted: &BTreeMap<u32, PodLimits>,
    devices: &BTreeMap<u32, &LinkInfo>,
    shaped: &BTreeMap<u32, u32>,
) -> Result<(), KernelError> {
    for (pod, device) in devices {
        if wanted.get(pod).is_none_or(|it| it.from_pod.is_none()) {
            kernel.remove_ingress_redirect(*pod).await?;
            kernel.remove_link(device).await?;
        }
    }
    let is_device = |index| devices.values().any(|it| it.index == index);
    for &index in shaped.keys().filter(|it| !is_device(**it)) {
        if wanted.get(&index).is_none_or(|it| it.to_pod.is_none()) {
            kernel.remove_token_bucket(index).await?;
        }
    }
    Ok(())
}
