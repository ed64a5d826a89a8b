//! Validates the `[af_xdp]` table.

use super::values::number;
use crate::model::{AfXdpConfig, HooksConfig};
use crate::raw::AfXdp;
use crate::source::ErrorCollector;

pub(super) fn af_xdp(
    raw: &AfXdp,
    hooks: &HooksConfig,
    problems: &mut ErrorCollector<'_>,
) -> AfXdpConfig {
    let enabled = raw.enabled.as_ref().filter(|it| *it.get_ref());
    if let Some(key) = enabled.filter(|_| !hooks.settled) {
        let message = "AF_XDP mode needs the fast path; remove ebpf.fast_path = false";
        problems.report(&key.span(), message.to_owned());
    }
    let mut annotation_namespaces = Vec::new();
    for text in raw
        .annotation_namespaces
        .iter()
        .flat_map(toml::Spanned::get_ref)
    {
        let name = text.get_ref();
        let is_valid = |it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if name != "*" && (name.is_empty() || !name.bytes().all(is_valid)) {
            let message = format!("{name:?} is not a namespace; give its name, or \"*\" for all");
            problems.report(&text.span(), message);
        }
        annotation_namespaces.push(name.clone());
    }
    AfXdpConfig {
        enabled: enabled.is_some(),
        annotation_namespaces,
        pod_queues: number(raw.pod_queues.as_ref(), "pod_queues", &(1..=16), problems).unwrap_or(1),
    }
}
