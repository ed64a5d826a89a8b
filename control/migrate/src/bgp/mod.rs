//! Translates the BGP objects of MetalLB and Cilium into the chart's `bgp` values.
//!
//! Each translator takes the fields that it knows out of a copy of the spec. Whatever remains is
//! reported, so a field of a later release is never overlooked. The agent's own validation decides
//! whether a translated entry is usable.

mod cilium;
mod metallb;
mod spec;

use serde_json::{Value, json};
use viaduct_api::finding::Verdict;
use viaduct_config::{BgpConfig, Config};
use viaduct_kubernetes::ListedObject;

use super::all_features;
use super::verdicts::{Verdicts, fields, finding, group, items, lists, text};

/// The chart values whose configuration key has another name, as in the chart's `_bgp.tpl`.
const KEYS: &str = "myASN=my_asn peerASN=peer_asn peerAddress=peer_address peerPort=peer_port \
    sourceAddress=source_address routerID=router_id holdTimeSeconds=hold_time_s \
    keepaliveTimeSeconds=keepalive_time_s enableGracefulRestart=graceful_restart \
    restartTimeSeconds=restart_time_s ebgpMultiHop=ebgp_multihop nodeSelectors=node_selectors \
    podCIDRs=pod_cidrs ipAddressPools=ip_address_pools serviceSelectors=service_selectors \
    localPref=local_pref aggregationLength=aggregation_length \
    aggregationLengthV6=aggregation_length_v6 bfdProfile=bfd_profile \
    receiveInterval=receive_interval_ms transmitInterval=transmit_interval_ms \
    detectMultiplier=detect_multiplier passiveMode=passive_mode";

/// Returns whether this module gives the verdict on an object.
pub(super) fn is_translated(object: &ListedObject) -> bool {
    let kinds = match group(object) {
        "metallb.io" => "BGPPeer BGPAdvertisement BFDProfile Community",
        "cilium.io" => "CiliumBGPClusterConfig CiliumBGPPeerConfig CiliumBGPAdvertisement",
        _ => return false,
    };
    lists(kinds, &object.reference.kind)
}

/// Adds the findings about BGP objects, and the chart values that replace them.
pub(super) fn check(verdicts: &mut Verdicts, config: &Config, replaces_metallb: bool) {
    let objects = verdicts.objects();
    let mut translation = Translation {
        verdicts,
        config,
        peers: Vec::new(),
        advertisements: Vec::new(),
        bfd_profiles: Vec::new(),
    };
    if replaces_metallb {
        metallb::translate(&mut translation, &objects);
    }
    cilium::translate(&mut translation, &objects);
    let Translation {
        peers,
        advertisements,
        bfd_profiles,
        ..
    } = translation;
    if peers.is_empty() {
        return;
    }
    if advertisements.is_empty() {
        return verdicts.note(
            "no BGP advertisement is translated, so the chart values have no `bgp`: peers alone \
             would receive every load-balancer IP",
        );
    }
    if config.load_balancer.is_none() && advertisements.iter().any(|it| it["podCIDRs"] != true) {
        verdicts.note("the BGP advertisements need pools in [load_balancer], and none is known");
    }
    if peers.iter().any(|it| it["enableGracefulRestart"].is_null()) {
        verdicts.note(
            "BGP graceful restart is on by default, unlike in MetalLB and Cilium: routes survive \
             an agent's restart, but a dead node's stay up to 120 s longer; use BFD, or set \
             `enableGracefulRestart: false`",
        );
    }
    verdicts.values["bgp"] = without_empty(json!({
        "peers": peers,
        "advertisements": advertisements,
        "bfdProfiles": bfd_profiles,
    }));
}

/// Returns the translated objects of one kind, each with its index.
fn of_kind<'a>(
    objects: &'a [ListedObject],
    kind: &'a str,
) -> impl Iterator<Item = (usize, &'a ListedObject)> {
    let all = objects.iter().enumerate();
    all.filter(move |(_, it)| is_translated(it) && it.reference.kind == kind)
}

/// The valid entries so far.
struct Translation<'a> {
    verdicts: &'a mut Verdicts,
    config: &'a Config,
    peers: Vec<Value>,
    advertisements: Vec<Value>,
    bfd_profiles: Vec<Value>,
}

impl Translation<'_> {
    fn has_peer(&self, name: &Value) -> bool {
        self.peers.iter().any(|it| it["name"] == *name)
    }

    /// Adds the BFD profile of the object at `index`, unless it is invalid.
    fn add_bfd_profile(&mut self, index: usize, profile: Value) {
        self.bfd_profiles.push(without_empty(profile));
        let placeholder = json!({"myASN": 1, "peerASN": 1, "peerAddress": "192.0.2.254"});
        match self.parse(&table("peers", &placeholder)) {
            Ok(parsed) => {
                let added = parsed.bfd_profiles.last();
                self.compare(index, |it| {
                    it.bfd_profiles.iter().any(|it| Some(it) == added)
                });
            }
            Err(why) => {
                self.bfd_profiles.pop();
                self.refuse(index, &why);
            }
        }
    }

    /// Adds a peer of the object at `index`, unless it is invalid.
    fn add_peer(&mut self, index: usize, peer: Value) {
        let peer = without_empty(peer);
        if self.has_peer(&peer["name"]) {
            return self.refuse(index, "another peer has the same name");
        }
        let parsed = match self.parse(&table("peers", &peer)) {
            Ok(parsed) => parsed,
            Err(why) => return self.refuse(index, &why),
        };
        let is_planned = self.compare(index, |it| it.peers.contains(&parsed.peers[0]));
        if let Some(secret) = peer.get("passwordSecret").filter(|_| !is_planned) {
            let cause = "Viaduct mounts the password from a Secret in its own namespace";
            let fix = format!(
                "create the Secret {secret} in the namespace viaduct, with the key `password`"
            );
            let texts = ["", cause, "the session stays down without it", &fix];
            self.verdicts.add(index, finding(Verdict::Differs, texts));
        }
        self.peers.push(peer);
    }

    /// Adds an advertisement for those of `peers` that are translated, unless it is invalid.
    fn add_advertisement(&mut self, index: usize, mut advertisement: Value, peers: &[Value]) {
        let known = self.peers.iter().filter(|it| peers.contains(&it["name"]));
        advertisement["peers"] = known.clone().map(|it| it["name"].clone()).collect();
        let tables: String = known.map(|it| table("peers", it)).collect();
        if tables.is_empty() {
            let texts = [
                "",
                "no translated peer receives it",
                "it is left out of the chart values",
                "add the peer, or do without it",
            ];
            return self.verdicts.add(index, finding(Verdict::Differs, texts));
        }
        let advertisement = without_empty(advertisement);
        let mut checked = advertisement.clone();
        // These fields cannot be checked without the pools.
        if let (None, Some(fields)) = (&self.config.load_balancer, checked.as_object_mut()) {
            fields.retain(|key, _| key != "ipAddressPools" && !key.starts_with("aggregation"));
        }
        match self.parse(&(tables + &table("advertisements", &checked))) {
            Ok(parsed) => {
                self.compare(index, |it| {
                    it.advertisements.contains(&parsed.advertisements[0])
                });
                self.advertisements.push(advertisement);
            }
            Err(why) => self.refuse(index, &why),
        }
    }

    /// Validates `[bgp]` tables against the planned pools, or against a placeholder.
    fn parse(&self, tables: &str) -> Result<BgpConfig, String> {
        let pool = |name: &str, ranges: Value| {
            format!(
                "[[load_balancer.pools]]\nname = {}\naddresses = {ranges}\n",
                json!(name)
            )
        };
        let pools = match &self.config.load_balancer {
            None => pool("placeholder", json!(["198.18.0.0/15"])),
            Some(balancer) => (balancer.pools.iter())
                .map(|it| {
                    let ranges = it
                        .addresses
                        .iter()
                        .map(|(first, last)| format!("{first}-{last}"));
                    pool(&it.name, ranges.collect())
                })
                .collect(),
        };
        let profiles = self.bfd_profiles.iter().map(|it| table("bfd_profiles", it));
        all_features(&(pools + tables + &profiles.collect::<String>()))?
            .bgp
            .ok_or_else(String::new)
    }

    /// Returns whether the planned configuration has an entry, and adds a finding if not.
    fn compare(&mut self, index: usize, has_entry: impl Fn(&BgpConfig) -> bool) -> bool {
        let is_planned = self.config.bgp.as_ref().is_some_and(has_entry);
        if !is_planned {
            let cause =
                "Viaduct reads BGP settings from its configuration, which has no equal entry";
            let texts = [
                "",
                cause,
                "the object is ignored",
                "set `bgp` as in the chart values of this report",
            ];
            self.verdicts.add(index, finding(Verdict::Differs, texts));
        }
        is_planned
    }

    fn refuse(&mut self, index: usize, why: &str) {
        let fix = "write the entry yourself, or use `route_table` with BIRD or FRR: docs/load-balancer.md";
        let texts = [
            "spec",
            why,
            "the entry is left out of the chart values",
            fix,
        ];
        self.verdicts.add(index, finding(Verdict::Refused, texts));
    }

    /// Reports each field that is still set in `rest`, which is at `path` in the object.
    fn report_rest(&mut self, index: usize, path: &str, rest: &Value) {
        self.verdicts.list(index);
        for (key, value) in fields(rest) {
            self.report_rest(index, &format!("{path}.{key}"), value);
        }
        for (at, value) in items(rest).enumerate() {
            self.report_rest(index, &format!("{path}[{at}]"), value);
        }
        if rest == true || rest.is_number() || rest.as_str().is_some_and(|it| !it.is_empty()) {
            let fix = "do without it, or use `route_table` with BIRD or FRR: docs/load-balancer.md";
            let texts = [
                path,
                "Viaduct has no equivalent",
                "the field is ignored",
                fix,
            ];
            // These fields only tune how a session starts, or how soon a failure is detected.
            let minor = "connectTime connectRetryTimeSeconds localPort echoMode echoInterval";
            let is_minor = path.rsplit('.').next().is_some_and(|it| lists(minor, it));
            let verdict = if is_minor {
                Verdict::Differs
            } else {
                Verdict::Refused
            };
            self.verdicts.add(index, finding(verdict, texts));
        }
    }
}

fn without_empty(mut entry: Value) -> Value {
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|_, it| !it.is_null() && it != "" && *it != json!([]));
    }
    entry
}

/// Renders an entry of the chart values as the chart does. JSON's scalars and arrays are TOML.
fn table(name: &str, entry: &Value) -> String {
    let lines = fields(entry).map(|(key, value)| {
        if key == "passwordSecret" {
            let file = format!("/etc/viaduct-bgp/{}", text(value));
            return format!("password_file = {}", json!(file));
        }
        let renamed = KEYS
            .split(' ')
            .find_map(|it| it.strip_prefix(key.as_str())?.strip_prefix('='));
        format!("{} = {value}", renamed.unwrap_or(key))
    });
    format!("[[bgp.{name}]]\n{}\n", lines.collect::<Vec<_>>().join("\n"))
}
