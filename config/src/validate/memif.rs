//! Validates the `[memif]` table, and the memif keys of a pod.

use std::path::PathBuf;

use super::values::{namespaces, number, report_missing};
use crate::model::{MemifConfig, MemifPorts, MemifPortsError};
use crate::raw::{Memif, Pod};
use crate::source::ErrorCollector;

pub(super) fn memif(raw: &Memif, problems: &mut ErrorCollector<'_>) -> MemifConfig {
    let memory_mb = number(raw.memory_mb.as_ref(), "memory_mb", &(1..=65536), problems);
    MemifConfig {
        enabled: raw.enabled.unwrap_or(false),
        namespaces: namespaces(raw.namespaces.as_ref(), problems),
        memory_mb: memory_mb.unwrap_or(256),
    }
}

/// Validates `memif_ports`. The key is valid while memif is off, so that the pod stays connected.
pub(super) fn ports(pod: &Pod, problems: &mut ErrorCollector<'_>) -> Option<MemifPorts> {
    let text = pod.memif_ports.as_ref()?;
    if pod.netns.is_none() {
        report_missing(&text.span(), "netns = \"/run/netns/web\"", problems);
    }
    let ports = text.get_ref().parse::<MemifPorts>();
    if let Err(error) = &ports {
        let message = format!("`memif_ports`: {error}; {}", MemifPortsError::FIX);
        problems.report(&text.span(), message);
    }
    ports.ok()
}

pub(super) fn netns(pod: &Pod, problems: &mut ErrorCollector<'_>) -> Option<PathBuf> {
    let text = pod.netns.as_ref()?;
    let path = PathBuf::from(text.get_ref());
    if !path.is_absolute() {
        let message = "`netns` is not an absolute path; write it like \"/run/netns/web\"";
        problems.report(&text.span(), message.to_owned());
    }
    Some(path)
}
