//! Enforces pods' bandwidth limits on the packets that the kernel forwards. The workers enforce
//! them on their own packets, which pass no qdisc.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use viaduct_config::RateConfig;
use viaduct_netlink::{Kernel, KernelError, LinkInfo, TokenBucket};

use crate::interval::periodic;
use crate::options::PortOptions;

/// An IFB device has this prefix, followed by the pod interface's ifindex in hexadecimal.
const IFB_PREFIX: &str = "viaductb";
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
    ifb: Option<LinkInfo>,
}

/// The limits of the last pass, by the pod interface's ifindex, and the problems of that pass.
#[derive(Debug, Default)]
pub(super) struct Shaping {
    applied: BTreeMap<u32, PodLimits>,
    /// The interfaces in `applied` whose limits could not be applied.
    failed: BTreeSet<u32>,
    checked: Option<Instant>,
    problems: Vec<String>,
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
    /// Applies the limits of the default network's `pods`, and removes all others. Returns the
    /// problems.
    pub(super) async fn sync(
        &mut self,
        kernel: &Kernel,
        pods: &[PortOptions],
        links: &[LinkInfo],
    ) -> Result<&[String], KernelError> {
        let ifbs = ifb_devices(links);
        let limited = pods.iter().filter(|it| it.network == 0 && it.has_limit());
        let wanted = limited.filter_map(|pod| {
            let link = links.iter().find(|it| it.name == pod.interface)?;
            let limits = PodLimits {
                pod: pod.name.clone(),
                link: link.clone(),
                to_pod: pod.ingress.map(|it| bucket(it, link.mtu)),
                from_pod: pod.egress.map(|it| bucket(it, link.mtu)),
                ifb: ifbs.get(&link.index).copied().cloned(),
            };
            Some((link.index, limits))
        });
        let wanted: BTreeMap<_, _> = wanted.collect();
        let is_recent = |at: Instant| wanted.is_empty() || at.elapsed() < periodic(CHECK_INTERVAL);
        if wanted == self.applied && self.checked.is_some_and(is_recent) {
            return Ok(&self.problems);
        }
        let shaped = kernel.shaped_interfaces().await?;
        self.problems.clear();
        let failed = std::mem::take(&mut self.failed);
        for (index, limits) in &wanted {
            let is_known = self.applied.get(index) == Some(limits) && !failed.contains(index);
            if let Err(error) = apply(kernel, limits, &shaped, is_known).await {
                self.failed.insert(*index);
                self.problems.push(format!(
                    "the bandwidth limit of pod {} misses the packets that the kernel forwards: \
                     {error}; it needs the modules sch_tbf, ifb, cls_u32 and act_mirred",
                    limits.pod
                ));
            }
        }
        remove_unwanted(kernel, &wanted, &ifbs, &shaped).await?;
        (self.applied, self.checked) = (wanted, Some(Instant::now()));
        Ok(&self.problems)
    }
}

/// Adds what is missing of one pod's limits. Unless they are unchanged, as `is_known` says, also
/// rewrites the existing qdiscs, which refills their buckets.
async fn apply(
    kernel: &Kernel,
    limits: &PodLimits,
    shaped: &BTreeSet<u32>,
    is_known: bool,
) -> Result<(), KernelError> {
    let is_current = |link: &LinkInfo| is_known && shaped.contains(&link.index);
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
    if !kernel.redirects_ingress(pod.index).await? {
        kernel.redirect_ingress(pod, ifb.index).await?;
    }
    Ok(())
}

async fn remove_unwanted(
    kernel: &Kernel,
    wanted: &BTreeMap<u32, PodLimits>,
    ifbs: &BTreeMap<u32, &LinkInfo>,
    shaped: &BTreeSet<u32>,
) -> Result<(), KernelError> {
    for (pod, ifb) in ifbs {
        if wanted.get(pod).is_none_or(|it| it.from_pod.is_none()) {
            kernel.remove_ingress_redirect(*pod).await?;
            kernel.remove_link(ifb).await?;
        }
    }
    let is_ifb = |index| ifbs.values().any(|it| it.index == index);
    for &index in shaped.iter().filter(|it| !is_ifb(**it)) {
        if wanted.get(&index).is_none_or(|it| it.to_pod.is_none()) {
            kernel.remove_token_bucket(index).await?;
        }
    }
    Ok(())
}
