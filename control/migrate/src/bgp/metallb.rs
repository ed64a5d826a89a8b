//! Translates MetalLB's BGPPeer, BGPAdvertisement, BFDProfile and Community.

use serde_json::{Value, json};
use viaduct_api::finding::Verdict;
use viaduct_kubernetes::ListedObject;

use super::spec::{selector, selector_texts, take, take_list};
use super::{Translation, of_kind};
use crate::pools::is_pool;
use crate::verdicts::{finding, items};

pub(super) fn translate(to: &mut Translation<'_>, objects: &[ListedObject]) {
    let mut aliases = Vec::new();
    for (index, object) in of_kind(objects, "Community") {
        to.verdicts.list(index);
        aliases.extend(items(&object.json["spec"]["communities"]));
    }
    for (index, object) in of_kind(objects, "BFDProfile") {
        let mut spec = object.json["spec"].clone();
        // It applies only to multihop sessions, which are reported with their peers.
        take(&mut spec, "/minimumTtl");
        let keys = "receiveInterval transmitInterval detectMultiplier passiveMode";
        let name: &str = &object.reference.name.name;
        to.add_bfd_profile(index, copy(&mut spec, keys, json!({"name": name})));
        to.report_rest(index, "spec", &spec);
    }
    for (index, object) in of_kind(objects, "BGPPeer") {
        let mut spec = object.json["spec"].clone();
        if spec["ebgpMultiHop"] == true
            && take(&mut spec, "/bfdProfile")
                .as_str()
                .is_some_and(|it| !it.is_empty())
        {
            let texts = [
                "spec.bfdProfile",
                "Viaduct has no multihop BFD",
                "the peer is translated without BFD",
                "peer with a directly connected router, or use `route_table` with BIRD or FRR",
            ];
            to.verdicts.add(index, finding(Verdict::Refused, texts));
        }
        to.add_peer(index, peer(&object.reference.name.name, &mut spec));
        to.report_rest(index, "spec", &spec);
    }
    for (index, object) in of_kind(objects, "BGPAdvertisement") {
        let mut spec = object.json["spec"].clone();
        let mut peers = take_list(&mut spec, "/peers");
        if peers.is_empty() {
            peers.extend(to.peers.iter().map(|it| it["name"].clone()));
        }
        let mut entry = advertisement(&mut spec, &aliases);
        match pool_names(&mut spec, objects) {
            Some(names) => {
                entry["ipAddressPools"] = names.into();
                to.add_advertisement(index, entry, &peers);
            }
            None => to.refuse(index, "ipAddressPoolSelectors selects no pool"),
        }
        to.report_rest(index, "spec", &spec);
    }
}

/// Moves the fields that have the same name in the chart.
fn copy(spec: &mut Value, keys: &str, mut entry: Value) -> Value {
    for key in keys.split(' ') {
        entry[key] = take(spec, &format!("/{key}"));
    }
    entry
}

fn peer(name: &str, spec: &mut Value) -> Value {
    let mut secret = take(spec, "/passwordSecret/name");
    take(spec, "/passwordSecret/namespace");
    // The password itself is never printed.
    let password = take(spec, "/password");
    if !password.is_null() && password != "" {
        secret = format!("bgp-{name}").into();
    }
    // Viaduct always offers both families.
    take(spec, "/dualStackAddressFamily");
    let entry = json!({
        "name": name,
        "passwordSecret": secret,
        "holdTimeSeconds": seconds(take(spec, "/holdTime")),
        "keepaliveTimeSeconds": seconds(take(spec, "/keepaliveTime")),
        "nodeSelectors": selector_texts(&take_list(spec, "/nodeSelectors")),
    });
    let keys = "myASN peerASN peerAddress peerPort sourceAddress routerID ebgpMultiHop \
                enableGracefulRestart bfdProfile";
    copy(spec, keys, entry)
}

/// Converts a duration such as `1m30s`. Zero is the default. Other text stays, and is rejected.
fn seconds(duration: Value) -> Value {
    let part = |text: &str| {
        let units = [('h', 3600), ('m', 60), ('s', 1)];
        units.into_iter().find_map(|(unit, factor)| {
            Some(u64::from(text.strip_suffix(unit)?.parse::<u16>().ok()?) * factor)
        })
    };
    let total = |text: &str| {
        text.split_inclusive(['h', 'm', 's'])
            .map(part)
            .sum::<Option<u64>>()
    };
    match duration.as_str().and_then(total) {
        Some(0) => Value::Null,
        Some(seconds) => seconds.into(),
        None => duration,
    }
}

fn advertisement(spec: &mut Value, aliases: &[&Value]) -> Value {
    let communities = take_list(spec, "/communities").into_iter().map(|name| {
        let alias = aliases.iter().find(|it| it["name"] == name);
        alias.map_or(name, |it| it["value"].clone())
    });
    let entry = json!({
        "communities": communities.collect::<Value>(),
        "nodeSelectors": selector_texts(&take_list(spec, "/nodeSelectors")),
        "serviceSelectors": selector_texts(&take_list(spec, "/serviceSelectors")),
    });
    copy(
        spec,
        "localPref aggregationLength aggregationLengthV6",
        entry,
    )
}

/// Returns the named and the selected pools. An empty list means all, and `None` means none.
fn pool_names(spec: &mut Value, objects: &[ListedObject]) -> Option<Vec<Value>> {
    let mut names = take_list(spec, "/ipAddressPools");
    let selectors = take_list(spec, "/ipAddressPoolSelectors");
    for pool in objects.iter().filter(|it| is_pool(it)) {
        let name = Value::from(&*pool.reference.name.name);
        let labels =
            serde_json::from_value(pool.json["metadata"]["labels"].clone()).unwrap_or_default();
        if !names.contains(&name)
            && selectors
                .iter()
                .filter_map(selector)
                .any(|it| it.selects(&labels, false))
        {
            names.push(name);
        }
    }
    (selectors.is_empty() || !names.is_empty()).then_some(names)
}
