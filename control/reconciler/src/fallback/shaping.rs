//! Enforces the bandwidth limits of the default network's pods with qdiscs.
//!
//! Neither the fast path nor a worker forwards a packet in a limited direction, so one bucket sees
//! all of them, with or without the agent. nftables blocks a pod whose qdiscs cannot be added.
//!
//! Without the kernel fallback, the workers forward and limit the traffic between pods. The qdiscs
//! see all other traffic, and get the rate that the workers have left over in the last second. A pod
//! whose qdiscs cannot be added then gets eBPF policers, because such nodes need not have nftables.
//! If those cannot be attached either, a table with only the blocking rules is the last resort.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tracing::warn;
use viaduct_config::RateConfig;
use viaduct_ir::Policer;
use viaduct_netlink::{Kernel, KernelError, LinkInfo, TokenBucket};
use viaduct_nftables::{NftError, query};

use super::inputs::with_own_interfaces;
use crate::data_plane::{DataPlane, DataPlaneError};
use crate::interval::periodic;
use crate::options::{AgentOptions, PortOptions};
use crate::ruleset::unshaped;
use crate::status::{ShapingDrops, ShapingStatus};

/// An IFB device has this prefix, followed by the pod interface's ifindex in hexadecimal.
const IFB_PREFIX: &str = "viaductb";
/// The interval at which unchanged limits are read back. Qdiscs and filters send no events here.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The size of the largest GSO packet. The queue holds at least two.
const GSO_SIZE: u64 = 65_536;
/// The size of an Ethernet header with a VLAN tag.
const LINK_HEADER: u64 = 18;
/// A rate is split with the workers in this many steps. The qdisc keeps at least one.
const RATE_STEPS: u64 = 32;

/// The limits of one pod interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PodLimits {
    pod: String,
    link: LinkInfo,
    to_pod: Option<TokenBucket>,
    from_pod: Option<TokenBucket>,
    ifb: Option<LinkInfo>,
}

/// The limits of the last pass, by the pod interface's ifindex.
#[derive(Debug, Default)]
pub(crate) struct Shaping {
    applied: BTreeMap<u32, PodLimits>,
    /// The interfaces in `applied` whose limits could not be applied, each with the problem.
    failed: BTreeMap<u32, String>,
    /// The drops of their attached policers, by ifindex and [`Policer::is_from_pod`].
    policed: BTreeMap<(u32, bool), u64>,
    /// The interfaces that the table of last resort blocks, or `None` if that is unknown.
    blocked: Option<Vec<String>>,
    block_error: Option<String>,
    checked: Option<Instant>,
    /// The workers' traffic, by pod name.
    workers: BTreeMap<String, WorkerTraffic>,
}

/// The traffic that the workers forward to a pod, and from it.
#[derive(Debug)]
struct WorkerTraffic {
    read_at: Instant,
    bytes: [u64; 2],
    bits_per_second: [u64; 2],
}

/// Returns the part of `rate` that remains beside `used` bits per second.
fn remainder(rate: RateConfig, used: u64) -> RateConfig {
    let step = (rate.bits_per_second / RATE_STEPS).max(1);
    match (used / step).min(RATE_STEPS - 1) {
        0 => rate,
        // Each change refills the bucket, so a large burst must not apply.
        steps => RateConfig::new(rate.bits_per_second - steps * step, None),
    }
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

/// Returns the IFB devices among `links`, by the ifindex of their pod's interface.
fn ifb_devices(links: &[LinkInfo]) -> BTreeMap<u32, &LinkInfo> {
    let devices = links.iter().filter(|it| it.kind.as_deref() == Some("ifb"));
    let pod = |name: &str| u32::from_str_radix(name.strip_prefix(IFB_PREFIX)?, 16).ok();
    devices
        .filter_map(|it| Some((pod(&it.name)?, it)))
        .collect()
}

impl Shaping {
    /// Records the workers' byte counters to and from each named pod.
    pub(crate) fn set_worker_bytes(&mut self, pods: Vec<(String, [u64; 2])>, read_at: Instant) {
        let before = std::mem::take(&mut self.workers);
        for (pod, bytes) in pods {
            let bits_per_second = before.get(&pod).map_or([0; 2], |last| {
                let millis =
                    u64::try_from((read_at - last.read_at).as_millis()).unwrap_or(u64::MAX);
                [0, 1].map(|it| bytes[it].saturating_sub(last.bytes[it]) * 8000 / millis.max(1))
            });
            let traffic = WorkerTraffic {
                read_at,
                bytes,
                bits_per_second,
            };
            self.workers.insert(pod, traffic);
        }
    }

    /// Like [`sync`](Self::sync), for a node without the kernel fallback.
    pub(crate) async fn sync_without_fallback(
        &mut self,
        kernel: &Kernel,
        options: &AgentOptions,
    ) -> Result<(), KernelError> {
        let has_limits = options.ports.iter().any(|it| it.is_shaped(true));
        if !has_limits && self.applied.is_empty() && self.checked.is_some() {
            return Ok(());
        }
        let (links, _) = kernel.links().await?;
        let options = with_own_interfaces(options, &links);
        self.sync(kernel, &options.ports, &links).await;
        Ok(())
    }

    /// Applies the limits of the default network's `pods`, and removes all others.
    pub(super) async fn sync(&mut self, kernel: &Kernel, pods: &[PortOptions], links: &[LinkInfo]) {
        let ifbs = ifb_devices(links);
        let limited = pods.iter().filter(|it| it.is_shaped(true));
        let wanted = limited.filter_map(|pod| {
            let link = links.iter().find(|it| it.name == pod.interface)?;
            let [to, from] = (self.workers.get(&pod.name)).map_or([0; 2], |it| it.bits_per_second);
            let limits = PodLimits {
                pod: pod.name.clone(),
                link: link.clone(),
                to_pod: pod.ingress.map(|it| bucket(remainder(it, to), link.mtu)),
                from_pod: pod.egress.map(|it| bucket(remainder(it, from), link.mtu)),
                ifb: ifbs.get(&link.index).copied().cloned(),
            };
            Some((link.index, limits))
        });
        let wanted: BTreeMap<_, _> = wanted.collect();
        let is_recent = |at: Instant| wanted.is_empty() || at.elapsed() < periodic(CHECK_INTERVAL);
        if wanted == self.applied && self.checked.is_some_and(is_recent) {
            return;
        }
        // Without the list, all qdiscs are rewritten.
        let shaped = kernel.shaped_interfaces().await.unwrap_or_default();
        let failed = std::mem::take(&mut self.failed);
        for (index, limits) in &wanted {
            let is_known = self.applied.get(index) == Some(limits) && !failed.contains_key(index);
            if let Err(error) = apply(kernel, limits, &shaped, is_known).await {
                if !failed.contains_key(index) {
                    warn!(pod = limits.pod, %error, "cannot apply a pod's bandwidth limit");
                }
                self.failed.insert(*index, error.to_string());
            }
        }
        let removed = remove_unwanted(kernel, &wanted, &ifbs, &shaped).await;
        if let Err(error) = &removed {
            warn!(%error, "cannot remove an unused bandwidth limit; will retry");
        }
        (self.applied, self.checked) = (wanted, removed.is_ok().then(Instant::now));
    }

    /// Returns the interfaces of the pods whose limits could not be applied.
    pub(super) fn failed_interfaces(&self) -> Vec<&str> {
        let failed = self.failed.keys().filter_map(|it| self.applied.get(it));
        failed.map(|it| &*it.link.name).collect()
    }

    /// Gives policers to the pods whose qdiscs could not be added, and reads their drop counters.
    pub(crate) fn police(&mut self, data_plane: &mut impl DataPlane) -> Result<(), DataPlaneError> {
        let mut policers = Vec::new();
        for pod in self.failed.keys().filter_map(|it| self.applied.get(it)) {
            for (is_from_pod, bucket) in [(false, pod.to_pod), (true, pod.from_pod)] {
                policers.extend(bucket.map(|it| Policer {
                    ifindex: pod.link.index,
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

    /// Returns whether each limit of a pod has a policer.
    fn is_policed(&self, pod: &PodLimits) -> bool {
        let has_policer = |is_from_pod| self.policed.contains_key(&(pod.link.index, is_from_pod));
        (pod.to_pod.is_none() || has_policer(false))
            && (pod.from_pod.is_none() || has_policer(true))
    }

    /// Blocks the kernel's traffic of the pods that have neither qdiscs nor policers. Call this only
    /// without the kernel fallback, whose table has the same name.
    pub(crate) async fn block_unlimited(&mut self) {
        let failed = self.failed.keys().filter_map(|it| self.applied.get(it));
        let unlimited = failed.filter(|it| !self.is_policed(it));
        let wanted: Vec<_> = unlimited.map(|it| it.link.name.clone()).collect();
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
            from_pod: it.ifb.as_ref().map_or(0, count) + policed((it.link.index, true)),
        };
        let error =
            |it: &PodLimits| Some((it.pod.clone(), self.failed.get(&it.link.index)?.clone()));
        let pods = || self.applied.values();
        Ok(ShapingStatus {
            drops: pods().map(|it| (it.pod.clone(), drops(it))).collect(),
            failed: pods().filter_map(error).collect(),
            policed: (pods().filter(|it| self.is_policed(it)))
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

/// Removes the qdiscs, filters and IFB devices of all limits, and the table of last resort.
pub(crate) async fn remove_all(kernel: &Kernel, links: &[LinkInfo]) -> Result<(), KernelError> {
    if let Err(error) = block(&[], false).await {
        warn!(%error, "cannot unblock the pods whose bandwidth limits failed");
    }
    let shaped = kernel.shaped_interfaces().await?;
    remove_unwanted(kernel, &BTreeMap::new(), &ifb_devices(links), &shaped).await
}

/// Adds what is missing of one pod's limits. Unless they are unchanged, as `is_known` says, also
/// rewrites the existing qdiscs, which refills their buckets.
async fn apply(
    kernel: &Kernel,
    limits: &PodLimits,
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
    let ifb = match &limits.ifb {
        Some(ifb) if ifb.up => ifb.clone(),
        _ => {
            kernel
                .add_ifb(&format!("{IFB_PREFIX}{:x}", pod.index))
                .await?
        }
    };
    if !is_current(&ifb) {
        kernel.set_token_bucket(&ifb, bucket).await?;
    }
    if limits.ifb.is_none() {
        // A filter for a deleted device drops every packet.
        kernel.remove_ingress_redirect(pod.index).await?;
    }
    // A failed read must not block a pod whose filter was in place.
    let redirects = kernel.redirects_ingress(pod.index).await;
    if !redirects.unwrap_or(is_known && limits.ifb.is_some()) {
        kernel.redirect_ingress(pod, ifb.index).await?;
    }
    Ok(())
}

async fn remove_unwanted(
    kernel: &Kernel,
    wanted: &BTreeMap<u32, PodLimits>,
    ifbs: &BTreeMap<u32, &LinkInfo>,
    shaped: &BTreeMap<u32, u32>,
) -> Result<(), KernelError> {
    for (pod, ifb) in ifbs {
        if wanted.get(pod).is_none_or(|it| it.from_pod.is_none()) {
            kernel.remove_ingress_redirect(*pod).await?;
            kernel.remove_link(ifb).await?;
        }
    }
    let is_ifb = |index| ifbs.values().any(|it| it.index == index);
    for &index in shaped.keys().filter(|it| !is_ifb(**it)) {
        if wanted.get(&index).is_none_or(|it| it.to_pod.is_none()) {
            kernel.remove_token_bucket(index).await?;
        }
    }
    Ok(())
}
