//! Metrics of the BGP sessions.

use viaduct_api::bgp::BgpSession;

use super::exposition::Metrics;

pub(super) fn sessions(all: &mut Metrics, sessions: &[BgpSession]) {
    let family = all.gauge(
        "viaduct_bgp_session_up",
        "Whether the BGP session is established.",
    );
    for it in sessions {
        family.set([("peer", &it.name)], it.established);
    }
    let family = all.gauge(
        "viaduct_bgp_announced_prefixes",
        "Prefixes announced to the BGP peer.",
    );
    for it in sessions {
        family.set([("peer", &it.name)], it.prefixes);
    }
    let family = all.counter(
        "viaduct_bgp_updates",
        "UPDATE messages sent to the BGP peer.",
    );
    for it in sessions {
        family.set([("peer", &it.name)], it.updates);
    }
    let family = all.counter(
        "viaduct_bgp_failures",
        "Lost BGP sessions and failed attempts, by reason.",
    );
    for it in sessions {
        for (reason, count) in &it.failures {
            family.set([("peer", &it.name), ("reason", reason)], *count);
        }
    }
    let with_bfd = sessions
        .iter()
        .filter_map(|it| Some((&it.name, it.bfd.as_ref()?)));
    let family = all.gauge("viaduct_bfd_session_up", "Whether the BFD session is up.");
    for (name, it) in with_bfd.clone() {
        family.set([("peer", name)], it.up);
    }
    let family = all.counter("viaduct_bfd_failures", "Failures of the BFD session.");
    for (name, it) in with_bfd {
        family.set([("peer", name)], it.failures);
    }
}
