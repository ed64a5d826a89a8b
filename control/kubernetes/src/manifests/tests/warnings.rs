//! Skipped files, and harmless or silent mistakes.

use std::os::unix::fs::symlink;

use super::*;
use crate::{decode_manifest, inventory_of_path};

#[test]
fn a_skipped_manifest_is_reported_until_it_is_removed() {
    for (name, cause) in [
        ("db.yaml.txt", "the name does not end in"),
        ("db.YAML", "the name does not end in"),
        ("db", "the name does not end in"),
        (".db.yaml", "the name starts with a dot"),
        ("a/b/db.yaml", "subdirectories are not read"),
    ] {
        let mut site = Site::new();
        fs::create_dir_all(site.path("a/b")).expect("a directory");
        let before = site.start();
        for state in [site.edit(name, POLICY), site.start()] {
            assert_reports(&state, &format!("/{name}: {cause}"));
            assert_eq!((&state.cluster, state.problems.len()), (&before.cluster, 0));
        }
        assert!(!site.poll());
        fs::remove_file(site.path(name)).expect("removed");
        assert!(site.poll());
        assert_eq!(site.state(), before);
    }
}

#[test]
fn a_config_map_and_unrelated_files_are_not_reported() {
    let mut site = Site::new();
    for directory in ["..2027_01", "..2027_02", "available"] {
        fs::create_dir(site.path(directory)).expect("a directory");
    }
    site.write("..2027_01/db.yaml", POLICY);
    site.write("..2027_02/db.yaml", POLICY);
    site.write("available/b", replaced(POLICY, "name: db", "name: b"));
    site.write("README.md", format!("# Policies\n\n```yaml\n{POLICY}```\n"));
    site.write(".db.yaml.swp", format!("b0VIM\0\0{POLICY}"));
    for (target, link) in [
        ("..2027_02", "..data"),
        ("..data/db.yaml", "db.yaml"),
        ("available/b", "b.yaml"),
        ("..", "available/loop"),
    ] {
        symlink(target, site.path(link)).expect("a link");
    }
    let state = site.start();
    assert_eq!(
        (isolated(&state), problems(&state)),
        ("db".into(), String::new())
    );
}

#[test]
fn the_migration_check_lists_a_skipped_manifest() {
    let site = Site::new();
    site.write("db.txt", POLICY);
    site.write("notes.txt", "notes");
    let inventory = inventory_of_path(&site.path("")).expect("readable");
    assert_eq!((inventory.skipped.len(), inventory.unread.len()), (1, 0));
    assert!(inventory.skipped[0].contains("db.txt: the name"));
}

#[test]
fn a_quoted_target_port_is_reported() {
    let service = |port| {
        load(format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: db}}\nspec:\n  clusterIP: 10.96.0.1\n  \
             selector: {{app: db}}\n  ports: [{{port: 80, targetPort: {port}}}]\n"
        ))
    };
    let state = service("'8080'");
    assert_reports(
        &state,
        ":7: Service default/db: spec.ports[0].targetPort: \"8080\" in quotes",
    );
    assert_eq!(state.cluster.services.len(), 1);
    for valid in ["8080", "'http'", "8080-tcp"] {
        assert_eq!(problems(&service(valid)), "");
    }
}

#[test]
fn an_annotation_without_a_value_is_accepted() {
    let cilium = "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata:\n  name: db\n\
        spec: {endpointSelector: {}, ingress: [{}]}\n";
    let admin = "apiVersion: policy.networking.k8s.io/v1alpha2\nkind: ClusterNetworkPolicy\n\
        metadata:\n  name: db\nspec: {tier: Admin, priority: 1, subject: {namespaces: {}}}\n";
    for plain in [POLICY, cilium, admin] {
        let annotated = replaced(
            plain,
            "metadata:\n",
            "metadata:\n  annotations:\n    note:\n",
        );
        let state = load(&annotated);
        assert_eq!(problems(&state), "");
        assert_eq!(state.cluster, load(plain).cluster);
        let check = ManifestCheck::of("file", annotated.as_bytes());
        assert_eq!(decode_manifest(&check.policies), decode_manifest(plain));
    }
}
