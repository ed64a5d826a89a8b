//! The axes of the matrix, and the combinations in which every pair of their values meets.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

/// Declares an enum per axis, and a method of [`Combination`] that returns its value.
macro_rules! axes {
    ($($index:literal $method:ident: $axis:ident { $($value:ident $name:literal),* })*) => {
        const NAMES: [&[&str]; AXES] = [$(&[$($name),*]),*];
        const AXES: usize = [$($index),*].len();
        $(
            #[derive(Clone, Copy, Debug, PartialEq, Eq)]
            pub(super) enum $axis { $($value),* }

            impl Combination {
                pub(super) const fn $method(self) -> $axis {
                    [$($axis::$value),*][self.0[$index]]
                }
            }
        )*
    };
}

// The first value of each axis is its baseline.
axes! {
    0 attachment: Attachment { Tc "tc", NoFastPath "no-fast-path", AfXdp "af-xdp" }
    1 tunnel: Tunnel { Vxlan4 "vxlan4", Vxlan6 "vxlan6", Native "native", Encrypted "encrypted" }
    2 services: Services {
        Dnat "dnat", KubeProxy "kube-proxy", SocketLb "socket-lb", FastNodePorts "fast-node-ports",
        Dsr "dsr"
    }
    3 policy: Policy {
        None "no-policy", Ingress "ingress-policy", Both "both-policies", Added "added-policy",
        Domains "domain-policy", Cilium "cilium-policy"
    }
    4 pod: PodKind {
        Plain "plain-pod", Limited "bandwidth", OneWayLimit "one-way-bandwidth",
        HostPort "host-port", WidePorts "wide-ports", BigTcp "big-tcp"
    }
    5 host: Host {
        Plain "plain-host", StrictRpFilter "rp-filter-1", LooseRpFilter "rp-filter-2",
        SecondNic "second-nic", ForwardDrop "forward-drop", NoMasquerade "no-masquerade"
    }
    6 event: Event {
        None "no-event", Restart "restart", Kill "kill", BackendReplaced "backend-replaced"
    }
    7 arrival: Arrival { StaticRoutes "static-routes", Bgp "bgp" }
    8 interface: Interface { Veth "veth", Memif "memif" }
    9 dns: Dns {
        Plain "kube-dns", Renamed "renamed-dns", Cache "dns-cache",
        CacheOnClusterIp "dns-cache-on-cluster-ip", Viaduct "viaduct-dns"
    }
    10 host_policy: HostPolicy { None "no-host-policy", Enforced "host-policy" }
    11 egress: Egress { None "no-egress-ip", Gateway "egress-ip" }
}

/// The pairs of values that `viaduct check` rejects.
pub(super) const REJECTED: &[&str] = &[
    "no-fast-path,native",
    "no-fast-path,fast-node-ports",
    "no-fast-path,big-tcp",
    "dsr,big-tcp",
    "encrypted,big-tcp",
];

/// The index of one value of each axis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Combination([usize; AXES]);

impl Combination {
    /// Parses the names of values, separated by commas. The other axes have their baseline.
    pub(super) fn parse(text: &str) -> Self {
        text.split(',').fold(Self::default(), |combination, name| {
            let find = |axis: usize| Some((axis, NAMES[axis].iter().position(|it| *it == name)?));
            let found = (0..AXES).find_map(find);
            let (axis, value) = found.unwrap_or_else(|| panic!("{name} is none of {NAMES:?}"));
            combination.with(axis, value)
        })
    }

    const fn with(mut self, axis: usize, value: usize) -> Self {
        self.0[axis] = value;
        self
    }

    fn names(self) -> impl Iterator<Item = &'static str> {
        (0..AXES).map(move |axis| NAMES[axis][self.0[axis]])
    }

    pub(super) fn is_rejected(self) -> bool {
        let has = |name| self.names().any(|it| it == name);
        REJECTED.iter().any(|pair| pair.split(',').all(has))
    }

    /// Returns a number for each pair of this combination's values.
    fn pairs(self) -> Vec<usize> {
        let value = |axis: usize| axis << 4 | self.0[axis];
        let pairs = (0..AXES).flat_map(|a| (0..a).map(move |b| value(a) << 8 | value(b)));
        pairs.collect()
    }

    /// Returns all combinations of the first `axes` axes.
    pub(super) fn product(axes: usize) -> Vec<Self> {
        (0..axes).fold(vec![Self::default()], |all, axis| {
            let values = |it: Self| (0..NAMES[axis].len()).map(move |value| it.with(axis, value));
            all.into_iter().flat_map(values).collect()
        })
    }

    /// Returns the combination at this position in the product of all axes.
    fn numbered(mut position: usize) -> Self {
        let mut values = [0; AXES];
        for (value, names) in values.iter_mut().zip(NAMES).rev() {
            *value = position % names.len();
            position /= names.len();
        }
        Self(values)
    }

    /// Returns the combinations that `given` lacks for every accepted pair of values to meet.
    pub(super) fn completing(given: &[Self]) -> Vec<Self> {
        // A stride that is coprime to every axis's length still meets each pair thousands of times.
        let accepted = (0..NAMES.iter().map(|it| it.len()).product::<usize>())
            .step_by(23)
            .map(Self::numbered)
            .filter(|it| !it.is_rejected());
        let candidates: Vec<_> = accepted.map(|it| (it, it.pairs())).collect();
        let (mut all, mut has_met) = (given.to_vec(), vec![false; 1 << 16]);
        loop {
            for pair in all.iter().flat_map(|it| it.pairs()) {
                has_met[pair] = true;
            }
            let gain = |pairs: &[usize]| pairs.iter().filter(|it| !has_met[**it]).count();
            match candidates.iter().min_by_key(|it| Reverse(gain(&it.1))) {
                Some((best, pairs)) if gain(pairs) > 0 => all.push(*best),
                _ => return all.split_off(given.len()),
            }
        }
    }

    /// Resets each axis to its baseline, as long as the result still `fails`.
    pub(super) fn shrink(self, fails: impl Fn(Self) -> bool) -> Self {
        (0..AXES).rev().fold(self, |smallest, axis| {
            let simpler = smallest.with(axis, 0);
            if simpler != smallest && fails(simpler) {
                simpler
            } else {
                smallest
            }
        })
    }

    /// Returns the values that none of `combinations` has.
    pub(super) fn missing_values(combinations: &[Self]) -> Vec<&'static str> {
        let present: BTreeSet<_> = combinations.iter().flat_map(|it| it.names()).collect();
        let all = NAMES.concat().into_iter();
        all.filter(|it| !present.contains(it)).collect()
    }
}

impl fmt::Display for Combination {
    /// Writes the attachment, and the other values that are not a baseline.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names().enumerate();
        let shown = names.filter(|(axis, _)| *axis == 0 || self.0[*axis] != 0);
        f.write_str(&shown.map(|it| it.1).collect::<Vec<_>>().join(","))
    }
}

#[test]
fn shrinking_keeps_only_the_values_that_cause_a_failure() {
    let fails = |it: Combination| it.services() == Services::Dsr && it.host() != Host::Plain;
    let found = Combination::parse("af-xdp,vxlan6,dsr,bandwidth,rp-filter-2,kill");
    assert_eq!(found.shrink(fails).to_string(), "tc,dsr,rp-filter-2");
}
