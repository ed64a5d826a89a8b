//! Checks that the current code can load everything that an earlier release has stored or sent,
//! without losing data. compat/README.md describes the fixtures.

mod agent;
mod cni;
mod config;
mod domains;
mod first_release;
mod fixtures;
mod gossip;
mod history;
mod json;
mod keys;
mod manifests;
mod native;
mod release_upgrade;
mod restart;

/// Defines a test for each listed check function. The test calls the function once for every
/// release that has fixtures under the function's path prefix. The function must read all of them.
macro_rules! checks {
    ($($name:ident: $prefix:literal => $check:expr,)*) => {
        const PREFIXES: &[&str] = &[$($prefix),*];
        $(
            #[test]
            fn $name() {
                let check: fn(&fixtures::Release) = $check;
                let releases = fixtures::releases().filter(|it| !it.files($prefix).is_empty());
                let checked = releases.inspect(check).inspect(|it| it.assert_read($prefix));
                assert_ne!(checked.count(), 0, "no fixture starts with {}", $prefix);
            }
        )*
    };
}

checks! {
    example_configurations_keep_their_meaning: "config/" => config::examples,
    a_kubernetes_node_restarts_on_old_state: "node-a/" => |it| restart::node(it, "node-a"),
    a_gossip_node_restarts_on_old_state: "node-b/" => |it| restart::node(it, "node-b"),
    a_native_routing_node_restarts_and_probes_an_old_peer: "node-e/" => native::node,
    a_manifest_node_restarts_on_old_state: "node-g/" => manifests::node,
    a_node_with_domains_and_bgp_restarts_on_old_state: "node-i/" => domains::node,
    pinned_maps_keep_their_layout: "pinned-maps.json" => manifests::pinned_maps,
    cached_objects_keep_every_field: "node-a/node-a.cluster" => |it| restart::cluster_cache(it, "node-a"),
    keys_and_certificates_keep_their_identity: "identities.json" => keys::identities,
    the_agent_serves_an_old_plugin: "cni/call-" => cni::old_plugin,
    the_plugin_works_with_an_old_agent: "cni/" => cni::old_agent,
    old_datagrams_decode_without_loss: "gossip/" => gossip::decode,
    the_agent_learns_routes_from_old_datagrams: "gossip/" => gossip::replay,
}

#[test]
fn every_fixture_has_a_check() {
    for release in fixtures::releases() {
        for file in release.files("") {
            let covered = PREFIXES.iter().any(|prefix| file.starts_with(prefix));
            assert!(covered, "no check reads {file}");
        }
    }
}
