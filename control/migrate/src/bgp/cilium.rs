//! Translates Cilium's BGP objects. A CiliumBGPClusterConfig lists the peers. Each peer names a
//! CiliumBGPPeerConfig, whose address families select CiliumBGPAdvertisements by label.

use serde_json::{Value, json};
use viaduct_kubernetes::ListedObject;
use viaduct_model::Selector;

use super::spec::{entries, selector, selector_texts, take, take_list};
use super::{Translation, of_kind};
use crate::verdicts::text;

/// A translated CiliumBGPPeerConfig.
struct PeerConfig<'a> {
    name: &'a str,
    /// The chart values that its peers start from.
    values: Value,
    advertisements: Vec<Selector>,
    /// The names of the peers that refer to it.
    peers: Vec<Value>,
}

pub(super) fn translate(to: &mut Translation<'_>, objects: &[ListedObject]) {
    let mut configs = Vec::new();
    for (index, object) in of_kind(objects, "CiliumBGPPeerConfig") {
        let mut spec = object.json["spec"].clone();
        configs.push(peer_config(&object.reference.name.name, &mut spec));
        to.report_rest(index, "spec", &spec);
    }
    if !configs.is_empty() {
        to.verdicts.note(
            "unlike Cilium's, a BGP session announces each IP family that the router accepts",
        );
    }
    for (index, object) in of_kind(objects, "CiliumBGPClusterConfig") {
        let mut spec = object.json["spec"].clone();
        add_peers(to, index, &mut spec, &mut configs);
        to.report_rest(index, "spec", &spec);
    }
    for (index, object) in of_kind(objects, "CiliumBGPAdvertisement") {
        let labels =
            serde_json::from_value(object.json["metadata"]["labels"].clone()).unwrap_or_default();
        let users = configs.iter().filter(|it| {
            it.advertisements
                .iter()
                .any(|it| it.selects(&labels, false))
        });
        let peers: Vec<_> = users.flat_map(|it| it.peers.clone()).collect();
        let mut spec = object.json["spec"].clone();
        for entry in entries(&mut spec, "/advertisements") {
            match advertisement(entry) {
                Ok(Some(values)) => to.add_advertisement(index, values, &peers),
                Ok(None) => {}
                Err(why) => to.refuse(index, &why),
            }
        }
        to.report_rest(index, "spec", &spec);
    }
}

fn peer_config<'a>(name: &'a str, spec: &mut Value) -> PeerConfig<'a> {
    let values = json!({
        "peerPort": take(spec, "/transport/peerPort"),
        "holdTimeSeconds": take(spec, "/timers/holdTimeSeconds"),
        "keepaliveTimeSeconds": take(spec, "/timers/keepAliveTimeSeconds"),
        "passwordSecret": take(spec, "/authSecretRef"),
        "enableGracefulRestart": take(spec, "/gracefulRestart/enabled"),
        "restartTimeSeconds": take(spec, "/gracefulRestart/restartTimeSeconds"),
        "ebgpMultiHop": (take(spec, "/ebgpMultihop").as_u64() > Some(1)).then_some(true),
    });
    let families = entries(spec, "/families").filter(|it| it["safi"] == "unicast");
    let advertisements = families
        .filter_map(|it| selector(&it.take()["advertisements"]))
        .collect();
    PeerConfig {
        name,
        values,
        advertisements,
        peers: Vec::new(),
    }
}

fn add_peers(
    to: &mut Translation<'_>,
    index: usize,
    spec: &mut Value,
    configs: &mut [PeerConfig<'_>],
) {
    let nodes = selector_texts(&[take(spec, "/nodeSelector")]);
    for instance in entries(spec, "/bgpInstances") {
        take(instance, "/name");
        let asn = take(instance, "/localASN");
        for peer in entries(instance, "/peers") {
            // Cilium's names are free text, and unique only within an instance.
            let mut name = text(&take(peer, "/name")).replace(char::is_whitespace, "-");
            if to.has_peer(&json!(name)) {
                name = format!("{name}-{}", to.peers.len() + 1);
            }
            let [address, peer_asn, reference] =
                ["/peerAddress", "/peerASN", "/peerConfigRef"].map(|it| take(peer, it));
            let Some(config) = configs.iter_mut().find(|it| reference["name"] == it.name) else {
                to.refuse(
                    index,
                    &format!("the peer {name} has no CiliumBGPPeerConfig"),
                );
                continue;
            };
            let mut values = config.values.clone();
            values["name"] = name.into();
            values["myASN"] = asn.clone();
            values["peerASN"] = peer_asn;
            values["peerAddress"] = address;
            values["nodeSelectors"] = json!(nodes);
            config.peers.push(values["name"].clone());
            to.add_peer(index, values);
        }
    }
}

/// Returns the chart values of one advertisement, or `None` if it selects no load-balancer IP.
fn advertisement(entry: &mut Value) -> Result<Option<Value>, String> {
    let mut communities = Vec::new();
    for (kind, prefix) in [("standard", ""), ("wellKnown", ""), ("large", "large:")] {
        let all = take_list(entry, &format!("/attributes/communities/{kind}"));
        communities.extend(all.iter().map(|it| format!("{prefix}{}", text(it))));
    }
    let services = take(entry, "/selector");
    let mut values = json!({
        "communities": communities,
        "localPref": take(entry, "/attributes/localPreference"),
        "aggregationLength": take(entry, "/service/aggregationLengthIPv4"),
        "aggregationLengthV6": take(entry, "/service/aggregationLengthIPv6"),
    });
    let wanted = entries(entry, "/service/addresses")
        .find(|it| *it == "LoadBalancerIP")
        .map(Value::take);
    match &*text(&take(entry, "/advertisementType")) {
        "PodCIDR" => values["podCIDRs"] = true.into(),
        // Without a selector, Cilium announces no Service.
        "Service" if wanted.is_none() || services.is_null() => return Ok(None),
        "Service" if services.to_string().contains("io.kubernetes.service.") => {
            return Err("Viaduct selects Services by label, not by name or namespace".to_owned());
        }
        "Service" => values["serviceSelectors"] = selector_texts(&[services]).into(),
        other => return Err(format!("Viaduct has no advertisement of type {other}")),
    }
    Ok(Some(values))
}
