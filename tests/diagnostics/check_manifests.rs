//! `viaduct check` and `viaduct status` report the same problems with the manifests directory.

use std::fs;

use crate::common::{Testbed, address_echo_server, probe_addresses, run_ok, wait_for};

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, \
    spec: {type: NodePort, selector: {app: web}, \
    ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}}";
const MISSPELT: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: typo, namespace: other}, spec: {podSelector: {}, ingres: []}}";

#[test]
fn check_predicts_the_problems_of_status_until_they_are_fixed() {
    let mut bed = Testbed::new();
    let (node, client) = (bed.node(1, 1), bed.node(2, 1));
    let web = bed.pod(&node, "web", 2);
    let _server = address_echo_server(&web.namespace);
    bed.manifest("pod.yaml", &bed.pod_object(&web, "web"));
    bed.manifest("service.yaml", SERVICE);
    let mistakes = [
        ("broken.yaml", "kind: ["),
        ("typo.yaml", MISSPELT),
        ("twice.yaml", SERVICE),
    ];
    for (file, text) in mistakes {
        bed.manifest(file, text);
    }
    let keys = "services = true\nservice_prefixes = ['10.96.0.0/16']\n";
    let mut agent = bed.service_agent_with(&node, &[&web], keys);
    let file = agent.file().to_owned();
    let check = || {
        let mut command = node.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
        run_ok(command.args(["check", "--config"]).arg(&file))
    };
    let node_port = || probe_addresses(&client.namespace, "192.0.2.1", 30080);

    let (checked, closed) = (check(), "NodePorts of the Service shop/web");
    for subject in ["broken.yaml", "typo.yaml", "twice.yaml", closed] {
        assert!(checked.contains(subject), "{subject}: {checked}");
        wait_for(subject, || {
            let mut problems = agent.status().problems.into_iter();
            problems.any(|it| it.text.contains(subject) && checked.contains(&it.text))
        });
    }
    assert_eq!(node_port(), None);

    agent.stop();
    for (file, _) in mistakes {
        bed.remove_manifest(file);
    }
    agent.edit_config(
        keys,
        &format!("{keys}node_port_addresses = ['192.0.2.0/24']\n"),
    );
    agent.start();
    wait_for("the NodePort", || node_port().is_some());
    wait_for("no problem", || agent.status().problems.is_empty());
    let checked = check();
    assert!(checked.contains(": good;"), "{checked}");

    fs::remove_dir_all(bed.manifests()).expect("removed");
    let checked = check();
    assert!(
        checked.contains("warning: cannot read") && checked.contains("isolated"),
        "{checked}"
    );
}
