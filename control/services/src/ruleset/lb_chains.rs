//! The nftables chains that pick a backend at random and DNAT to it. Services with the same backend
//! count and session affinity share a chain.

use std::fmt::Write as _;
use std::net::SocketAddr;

use super::sets::{ServiceSetKind, ServiceSetName, affinity_marks, family};

/// The parameters that identify a load-balancing chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LbChain {
    pub(super) v6: bool,
    pub(super) external: bool,
    /// The number of backends to choose from.
    pub(super) backends: usize,
    /// The `ClientIP` session affinity timeout, in seconds.
    pub(super) affinity_secs: Option<u64>,
}

/// Returns the nftables expression that builds the lookup key for the session affinity map.
///
/// The addresses are hashed into one register, because `nft` 1.0 fails on rules that add to a map
/// with a longer key. Two clients whose hashes collide share a backend, which is harmless.
fn affinity_key(ip: &str) -> String {
    format!(
        "jhash {ip} saddr . {ip} daddr mod 1073741824 seed 0x76647578 . meta l4proto . th dport"
    )
}

impl LbChain {
    pub(super) fn name(self) -> String {
        let mut name = format!("pick{}_{}", if self.v6 { "6" } else { "" }, self.backends);
        if self.external {
            name += "_outside";
        }
        if let Some(seconds) = self.affinity_secs {
            let _ = write!(name, "_for_{seconds}s");
        }
        name
    }

    /// Returns the four nftables maps that this load-balancing chain uses. The first maps a
    /// frontend to its chain. The second maps a backend index to a backend. The third maps a
    /// backend index to a session affinity mark, and the fourth maps such a mark to a backend.
    const fn maps(self) -> [ServiceSetKind; 4] {
        if self.external {
            [
                ServiceSetKind::External,
                ServiceSetKind::ExternalBackends,
                ServiceSetKind::ExternalAffinityMarks,
                ServiceSetKind::ExternalAffinityBackends,
            ]
        } else {
            [
                ServiceSetKind::Services,
                ServiceSetKind::Backends,
                ServiceSetKind::AffinityMarks,
                ServiceSetKind::AffinityBackends,
            ]
        }
    }

    /// Calls `put` with each map element that the chain needs for `frontend`. The position of each
    /// backend in `backends` must be its index in the nftables map.
    pub(super) fn elements(
        self,
        frontend: &str,
        backends: &[SocketAddr],
        put: &mut impl FnMut(ServiceSetKind, &str),
    ) {
        let [services, by_number, marks_by_number, by_mark] = self.maps();
        put(services, &format!("{frontend} : goto {}", self.name()));
        let marks = self.affinity_secs.map(|_| affinity_marks(backends));
        for (number, backend) in backends.iter().enumerate() {
            let to = format!("{} . {}", backend.ip(), backend.port());
            if let Some(mark) = marks.as_ref().and_then(|marks| marks.get(backend)) {
                put(
                    marks_by_number,
                    &format!("{frontend} . {number} : {mark:#010x}"),
                );
                put(by_mark, &format!("{frontend} . {mark:#010x} : {to}"));
            } else {
                put(by_number, &format!("{frontend} . {number} : {to}"));
            }
        }
    }

    /// Returns the chain's DNAT rules.
    ///
    /// With session affinity, a client that returns before the timeout gets its backend's mark,
    /// which selects that backend as long as it exists. If the backend is gone, the client's entry
    /// is deleted, because `update` would keep the old mark, and a new backend is picked.
    pub(super) fn rules(self) -> String {
        let (ip, _) = family(self.v6);
        let six = if self.v6 { "6" } else { "" };
        let frontend = format!("{ip} daddr . meta l4proto . th dport");
        let number = format!("{frontend} . numgen random mod {}", self.backends);
        let [_, by_number, marks_by_number, by_mark] =
            self.maps().map(|it| ServiceSetName(it, self.v6).text());
        let Some(seconds) = self.affinity_secs else {
            return format!("    dnat {ip} to {number} map @{by_number}\n");
        };
        let client = affinity_key(ip);
        let stay = format!(
            "update @sticky{six} {{ {client} timeout {seconds}s : meta mark }} \
             dnat {ip} to {frontend} . meta mark map @{by_mark}\n"
        );
        format!(
            "    meta mark set 0\n    \
             meta mark set {client} map @sticky{six}\n    \
             meta mark != 0 {stay}    \
             meta mark != 0 delete @sticky{six} {{ {client} : meta mark }}\n    \
             meta mark set {number} map @{marks_by_number}\n    \
             {stay}"
        )
    }
}
