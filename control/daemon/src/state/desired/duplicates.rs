//! Recognises a `pod add` or `route add` that repeats an earlier one.

use viaduct_config::{Config, ConfigEntry};

/// Checks whether two pod or route entries would have the same effect if they were added to the
/// configuration `file`. The comparison ignores notation, the order of list items, and whether
/// default values are written explicitly.
pub(super) fn is_same(file: &Config, one: &ConfigEntry, other: &ConfigEntry) -> bool {
    let resolve = |entry: &ConfigEntry| {
        let mut config = file.clone();
        config.pods.clear();
        config.routes.clear();
        config.add(entry).ok()?;
        for pod in &mut config.pods {
            pod.addresses.sort_unstable();
        }
        for route in &mut config.routes {
            route.prefixes.sort_unstable();
            route.addresses.sort_unstable();
        }
        Some((config.pods, config.routes))
    };
    is_related(one, other) && resolve(one).is_some_and(|it| Some(it) == resolve(other))
}

/// Checks cheaply whether two entries are for the same interface or the same prefix. This lets
/// [`is_same`] skip the full validation for most stored entries.
fn is_related(one: &ConfigEntry, other: &ConfigEntry) -> bool {
    let prefix = |entry: &ConfigEntry| entry.key()?.parse::<ipnet::IpNet>().ok();
    match (one, other) {
        (ConfigEntry::Pod(a), ConfigEntry::Pod(b)) => a.interface == b.interface,
        (ConfigEntry::Route(_), ConfigEntry::Route(_)) => prefix(one) == prefix(other),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_the_meaning_of_an_entry_counts() {
        let text = "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n[[networks]]\n\
            name = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24', 'fd00:1::/64']\n\
            cluster_prefixes = ['10.244.0.0/16', 'fd00::/16']\n";
        let file = Config::parse(text, "test").expect("valid");
        let interface = json!({ "interface": "v", "addresses": ["10.244.1.2", "fd00:1::2"] });
        let route = json!({ "prefixes": ["fd00:2::/64"], "vtep": "192.0.2.2", "node": "b" });
        let entry = |kind: &str, keys: &Value| -> ConfigEntry {
            serde_json::from_value(json!({ kind: keys })).expect("an entry")
        };
        for (kind, key, value, same) in [
            ("port", "name", json!("v"), true),
            ("port", "network", json!("default"), true),
            (
                "port",
                "addresses",
                json!(["fd00:1:0::2", "10.244.1.2"]),
                true,
            ),
            ("port", "addresses", json!(["10.244.1.2"]), false),
            ("port", "name", json!("web"), false),
            ("port", "egress_rate", json!(1_000_000), false),
            ("port", "labels", json!({ "app": "web" }), false),
            ("route", "prefixes", json!(["fd00:2:0::/64"]), true),
            ("route", "vtep", json!("192.0.2.3"), false),
            ("route", "node", json!("c"), false),
        ] {
            let first = if kind == "port" { &interface } else { &route };
            let mut second = first.clone();
            second[key] = value;
            let (first, again) = (entry(kind, first), entry(kind, &second));
            assert_eq!(is_same(&file, &first, &again), same, "{second}");
        }
    }
}
