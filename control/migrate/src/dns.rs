//! Translates CoreDNS's plugins into the keys of `[dns]`, and reports those without an equivalent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use viaduct_api::finding::{Finding, Verdict};
use viaduct_config::DnsConfig;

use super::all_features;
use super::corefile::{self, Plugin, ServerBlock, is_in, zone};
use super::verdicts::{Verdicts, fields, finding, lists};

/// The plugins that are built in, or that do not affect responses.
const BUILT_IN: &str = "bind cache errors health loadbalance log loop prometheus ready reload";
/// The options of `kubernetes`, `forward` and `hosts` that need no equivalent.
const TUNING: &str = "expire fallthrough health_check max_concurrent max_fails prefer_udp reload \
    ttl upstream";
const DEFAULT_ZONE: &str = "cluster.local";
const NODE_LOCAL: &str = "node-local-dns";
const EFFECT: &str = "the Corefile does not apply once [dns] is on";

/// The settings of all Corefiles so far.
struct Translation<'a> {
    planned: &'a DnsConfig,
    zone: Option<String>,
    /// The servers of each zone. The root zone has none if it uses `/etc/resolv.conf`.
    servers: BTreeMap<String, Vec<SocketAddr>>,
    /// The position and addresses of each host. The order decides which PTR record comes first.
    hosts: BTreeMap<String, (usize, BTreeSet<IpAddr>)>,
    /// The changes that the current directive needs.
    fixes: BTreeSet<String>,
}

/// Adds the findings about CoreDNS's ConfigMaps, and the chart values that replace them.
pub(super) fn check(verdicts: &mut Verdicts, planned: &DnsConfig) {
    let mut translation = Translation {
        planned,
        zone: None,
        servers: BTreeMap::new(),
        hosts: BTreeMap::new(),
        fixes: BTreeSet::new(),
    };
    for (index, object) in verdicts.objects().iter().enumerate() {
        let (name, data) = (&*object.reference.name.name, &object.json["data"]);
        if object.reference.kind == "ConfigMap" && (name.contains("coredns") || name == NODE_LOCAL)
        {
            let found = fields(data).flat_map(|(key, _)| translation.file(name, data, key));
            verdicts.list(index).extend(found);
        }
    }
    for (key, value) in translation.into_values() {
        verdicts.values["dns"]["enabled"] = true.into();
        verdicts.values["config"]["dns"][key] = value;
    }
}

impl Translation<'_> {
    /// Translates `data[key]` of the ConfigMap `name`, if it is a Corefile, or a file that k3s and
    /// AKS import.
    fn file(&mut self, name: &str, data: &Value, key: &str) -> Vec<Finding> {
        let text = data[key].as_str().unwrap_or_default();
        let (mut blocks, is_balanced) = match key.rsplit('.').next() {
            Some("Corefile" | "server") => corefile::parse(text),
            Some("override") => corefile::parse(&format!(". {{\n{text}\n}}")),
            _ => return Vec::new(),
        };
        if name == NODE_LOCAL {
            remove_cluster_forwarding(&mut blocks);
        }
        let (mut all, field) = (Vec::new(), format!("data.{key}"));
        if !is_balanced {
            let fix = "correct the file, with spaces around each brace";
            let texts = [
                &field,
                "the braces do not match",
                "the chart values may be incomplete",
                fix,
            ];
            all.push(finding(Verdict::Differs, texts));
        }
        for block in &blocks {
            let zones: Vec<_> = block.zones.iter().map(|it| zone(it)).collect();
            for plugin in &block.plugins {
                let refusal = self.plugin(&zones, plugin, data).err();
                let [words, zones] = [&plugin.words, &block.zones].map(|it| it.join(" "));
                let cause = format!("`{words}` in the server block {zones}");
                let found = |verdict, fix: &str| finding(verdict, [&field, &cause, EFFECT, fix]);
                all.extend(refusal.map(|it| found(Verdict::Refused, it)));
                all.extend(self.fixes.iter().map(|it| found(Verdict::Differs, it)));
                self.fixes.clear();
            }
        }
        all
    }

    /// Translates a directive. Fails with the fix if Viaduct has no equivalent.
    fn plugin(
        &mut self,
        zones: &[String],
        plugin: &Plugin,
        data: &Value,
    ) -> Result<(), &'static str> {
        match (&*plugin.words[0], &plugin.words[1..]) {
            (name, _) if lists(BUILT_IN, name) => return Ok(()),
            (name, _) if name.starts_with('{') => self.fix("check the placeholder's value"),
            ("forward", all) if all.iter().any(|it| is_encrypted(it)) => {
                return Err("forward to a local resolver that uses TLS");
            }
            ("forward", [from, servers @ ..]) => {
                let from = zone(from);
                for zone in zones {
                    if is_in(zone, &from) {
                        self.forward(zone, servers);
                    } else if is_in(&from, zone) {
                        self.forward(&from, servers);
                    }
                }
            }
            ("forward", []) => self.fix("correct the directive"),
            ("kubernetes", []) => self.kubernetes(zones),
            ("kubernetes", zones) => self.kubernetes(zones),
            ("hosts", _) => self.hosts(zones, plugin, data),
            ("import", _) => self.fix("check the imported files"),
            _ => return Err("Viaduct lacks this plugin: keep CoreDNS, or do without it"),
        }
        for words in &plugin.options {
            let option = words.join(" ");
            let is_built_in = matches!(&*option, "pods insecure" | "policy sequential");
            if !is_built_in && !lists(TUNING, &words[0]) && words[0].parse::<IpAddr>().is_err() {
                self.fix(format!("do without `{option}`"));
            }
        }
        Ok(())
    }

    fn fix(&mut self, text: impl Into<String>) {
        self.fixes.insert(text.into());
    }

    fn require(&mut self, key: &str, is_planned: bool) {
        if !is_planned {
            self.fix(format!(
                "set `{key}` in [dns], as in the chart values of this report"
            ));
        }
    }

    /// Validates keys of `[dns]`. JSON's strings and arrays are valid TOML.
    fn validate(&mut self, keys: &str) -> Option<DnsConfig> {
        let config = all_features(&format!("[dns]\n{keys}"));
        config
            .map_err(|why| self.fix(format!("translate it by hand: {why}")))
            .ok()?
            .dns
    }

    fn kubernetes(&mut self, zones: &[String]) {
        let zones = zones.iter().map(|it| zone(it));
        for zone in zones
            .filter(|it| !is_in(it, "in-addr.arpa") && !is_in(it, "ip6.arpa") && !it.contains('/'))
        {
            if self.zone.as_ref().is_some_and(|it| *it != zone) {
                self.fix(format!(
                    "do without {zone}: Viaduct serves one cluster domain"
                ));
            } else if self.validate(&format!("zone = {}", json!(zone))).is_some() {
                self.require("zone", self.planned.zone == zone);
                self.zone = Some(zone);
            }
        }
    }

    fn forward(&mut self, zone: &str, servers: &[String]) {
        let servers: Vec<_> = servers
            .iter()
            .map(|it| it.trim_start_matches("dns://"))
            .collect();
        let keys = match zone {
            "" if servers == ["/etc/resolv.conf"] => String::new(),
            "" => format!("upstreams = {}", json!(servers)),
            _ => format!(
                "stubs = [{{ zone = {}, servers = {} }}]",
                json!(zone),
                json!(servers)
            ),
        };
        let Some(mut valid) = self.validate(&keys) else {
            return;
        };
        let (key, is_planned, servers) = match valid.stubs.pop() {
            Some(stub) => ("stubs", self.planned.stubs.contains(&stub), stub.servers),
            None => (
                "upstreams",
                keys.is_empty() || self.planned.upstreams == valid.upstreams,
                valid.upstreams,
            ),
        };
        if *self
            .servers
            .entry(zone.to_owned())
            .or_insert_with(|| servers.clone())
            == servers
        {
            self.require(key, is_planned);
        } else {
            self.fix("choose the zone's servers: the chart values follow an earlier `forward`");
        }
    }

    /// Translates `hosts [FILE [ZONES...]]`. The file may be another key of the ConfigMap's `data`.
    fn hosts(&mut self, zones: &[String], plugin: &Plugin, data: &Value) {
        let mut lines = plugin.options.clone();
        if !lines.iter().any(|it| it[0] == "fallthrough") {
            self.fix("accept that names without an entry are forwarded, as with `fallthrough`");
        }
        if let Some(path) = plugin.words.get(1) {
            let file = path.rsplit('/').next().and_then(|it| data[it].as_str());
            lines.extend(file.unwrap_or_default().lines().map(corefile::words));
            let what = if file.is_some() {
                "later changes"
            } else {
                "the entries"
            };
            self.fix(format!("copy {what} of {path} to `hosts` in [dns]"));
        }
        let own: Vec<_> = plugin.words.iter().skip(2).map(|it| zone(it)).collect();
        let covers = |zones: &[String], name: &str| zones.iter().any(|it| is_in(name, it));
        for (address, names) in lines.iter().filter_map(|it| it.split_first()) {
            let Ok(address) = address.parse() else {
                continue;
            };
            for name in names {
                let name = name.trim_end_matches('.').to_ascii_lowercase();
                if covers(zones, &name) && (own.is_empty() || covers(&own, &name)) {
                    self.host(name, address);
                }
            }
        }
    }

    fn host(&mut self, name: String, address: IpAddr) {
        let keys = format!(
            "hosts = [{{ name = {}, addresses = ['{address}'] }}]",
            json!(name)
        );
        if self.validate(&keys).is_some() {
            let mut planned = self.planned.hosts.iter();
            self.require(
                "hosts",
                planned.any(|it| it.name == name && it.addresses.contains(&address)),
            );
            let new = (self.hosts.len(), BTreeSet::new());
            self.hosts.entry(name).or_insert(new).1.insert(address);
        }
    }

    /// Returns the keys of `[dns]` that differ from their defaults.
    fn into_values(mut self) -> Vec<(&'static str, Value)> {
        let upstreams = self.servers.remove("");
        let stubs = self
            .servers
            .iter()
            .map(|(zone, it)| json!({ "zone": zone, "servers": it }));
        let mut hosts = Vec::from_iter(self.hosts);
        hosts.sort_by_key(|(_, (position, _))| *position);
        let hosts = hosts
            .iter()
            .map(|(name, it)| json!({ "name": name, "addresses": it.1 }));
        let mut all = vec![
            ("zone", json!(self.zone.filter(|it| it != DEFAULT_ZONE))),
            ("upstreams", json!(upstreams)),
            ("stubs", stubs.collect()),
            ("hosts", hosts.collect()),
        ];
        all.retain(|(_, it)| !it.is_null() && *it != json!([]));
        all
    }
}

/// Returns whether CoreDNS encrypts its queries to `server`.
fn is_encrypted(server: &str) -> bool {
    server
        .split_once("://")
        .is_some_and(|it| lists("tls https https3 quic", it.0))
}

/// Removes the directives with which NodeLocal DNSCache forwards to CoreDNS, because they would
/// loop. Its reverse zone has CoreDNS's address, or a placeholder that the cache fills in.
fn remove_cluster_forwarding(blocks: &mut [ServerBlock]) {
    let reverse = blocks
        .iter()
        .filter(|it| it.zones.iter().any(|it| zone(it) == "in-addr.arpa"));
    let forward = reverse
        .flat_map(|it| &it.plugins)
        .find(|it| it.words[0] == "forward");
    let to_cluster = forward.map(|it| it.words.clone()).unwrap_or_default();
    for block in blocks {
        block.plugins.retain(|it| {
            it.words != to_cluster && !it.words.iter().any(|it| it.starts_with("__PILLAR__"))
        });
    }
}
