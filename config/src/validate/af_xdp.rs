//! Validates the `[af_xdp]` table.

use super::values::{namespaces, number};
use crate::model::{AfXdpConfig, EbpfConfig};
use crate::raw::AfXdp;
use crate::source::ErrorCollector;

pub(super) fn af_xdp(
    raw: &AfXdp,
    ebpf: &EbpfConfig,
    problems: &mut ErrorCollector<'_>,
) -> AfXdpConfig {
    let enabled = raw.enabled.as_ref().filter(|it| *it.get_ref());
    if let Some(key) = enabled.filter(|_| !ebpf.fast_path) {
        let message = "AF_XDP mode needs the fast path; remove ebpf.fast_path = false";
        problems.report(&key.span(), message.to_owned());
    }
    AfXdpConfig {
        enabled: enabled.is_some(),
        annotation_namespaces: namespaces(raw.annotation_namespaces.as_ref(), problems),
        pod_queues: number(raw.pod_queues.as_ref(), "pod_queues", &(1..=16), problems).unwrap_or(1),
    }
}
