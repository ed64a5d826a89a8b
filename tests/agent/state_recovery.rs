//! Checks that damaged or missing state files never interrupt traffic that was working.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::common::{
    AgentSetup, Container, Namespace, PYTHON, Process, Runtime, TestAgent, Testbed, addresses,
    assert_no_container_state, one_agent, one_agent_with, wait_for,
};

fn file(agent: &TestAgent, extension: &str) -> PathBuf {
    agent.directory.join(format!("{}.{extension}", agent.name))
}

/// Returns the sorted names of the pods.
fn pods(agent: &TestAgent) -> Vec<String> {
    let names = agent
        .interfaces()
        .interfaces
        .into_iter()
        .map(|interface| interface.name);
    let mut names: Vec<_> = names.filter(|it| it != "underlay").collect();
    names.sort();
    names
}

/// Returns a container that belongs to the pod `shop/NAME`.
fn pod(namespace: &Namespace, name: &str) -> Container {
    Container {
        arguments: format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}"),
        ..Container::new(namespace)
    }
}

fn assert_reaches(from: &Namespace, addresses: &[String]) {
    for address in addresses {
        wait_for(address, || from.ping(address, 1, 56) == 1);
    }
}

#[test]
fn a_damaged_checkpoint_loses_nothing() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let (app, db) = (bed.pod(&node, "app", 9), bed.namespace("db"));
    for command in [
        "pod add --interface veth-app --address 10.244.1.9",
        "route add 10.244.7.0/24 --vtep 192.0.2.7 --peer far",
    ] {
        agent.assert_command(command);
    }
    let mapping = json!([{ "hostPort": 8080, "containerPort": 80 }]);
    let runtime = Runtime::new(&agent);
    let runtime = runtime.with(json!({ "runtimeConfig": { "portMappings": mapping } }));
    let db_addresses = addresses(&runtime.add(&pod(&db, "db")));
    let path = file(&agent, "commands");
    let intact = fs::read(&path).expect("a checkpoint");

    for fault in ["is damaged", "is missing", "is not a regular file"] {
        agent.kill();
        for extension in ["commands", "commands.before", "settings"] {
            let path = file(&agent, extension);
            let _ = fs::remove_file(&path);
            match fault {
                "is damaged" => fs::write(path, &intact[..intact.len() / 2]).expect("written"),
                "is missing" => {}
                _ => fs::create_dir(path).expect("a directory"),
            }
        }
        agent.start();
        let reported = agent.problems_text();
        assert!(reported.contains(fault), "{reported}");
        assert!(
            reported.contains("3 pods and routes were adopted"),
            "{reported}"
        );
        // The file has every hostPort and route, so the next restart has them too.
        wait_for("the checkpoint to be rewritten", || {
            fs::read(&path).is_ok_and(|text| text == intact)
        });
        assert_eq!(pods(&agent), ["shop/db", "veth-app"]);
        assert_reaches(&app.namespace, &db_addresses[..1]);
    }
    agent.reload(|text| text);
    assert!(!agent.problems_text().contains("adopted"));
    agent.stop();
    agent.cleanup();
    assert!(
        !bed.pins().exists(),
        "cleanup removes the copy in the kernel"
    );
}

/// Checks that the agent recovers its pods from their interfaces if it finds no usable checkpoint
/// file. This simulates the agent's first start after an upgrade.
#[test]
fn pods_without_any_record_are_adopted_from_their_interfaces() {
    let mut bed = Testbed::new();
    let setup = AgentSetup {
        more: "[[networks]]\nname = \"storage\"\nvni = 2\npod_prefixes = [\"10.245.1.0/24\"]\n\
               cluster_prefixes = [\"10.245.0.0/16\"]\n",
        ..AgentSetup::default()
    };
    let (node, mut agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    let storage = runtime.with(json!({ "network": "storage" }));
    let [web, db, disk, new] = ["web", "db", "disk", "new"].map(|name| bed.namespace(name));
    // The second name fills the alias, which then lacks the container ID.
    let containers = [
        pod(&web, "web"),
        pod(&db, &"d".repeat(253)),
        pod(&disk, "disk"),
    ];
    let mut taken = addresses(&runtime.add(&containers[0]));
    let db_addresses = addresses(&runtime.add(&containers[1]));
    taken.extend(db_addresses.clone());
    taken.extend(addresses(&storage.add(&containers[2])));

    agent.kill();
    for extension in ["commands", "commands.before"] {
        fs::remove_file(file(&agent, extension)).expect("a file");
    }
    fs::remove_dir_all(bed.pins().join(format!("_{}", agent.name))).expect("a copy");
    for _ in 0..2 {
        agent.start();
        let reported = agent.problems_text();
        for part in ["3 pods had no record", "shop/web", "shop/disk"] {
            assert!(reported.contains(part), "{reported}");
        }
        assert_reaches(&web, &db_addresses);
        wait_for("a checkpoint", || file(&agent, "commands").exists());
        agent.stop();
    }
    agent.start();
    for runtime in [&runtime, &storage] {
        let given = addresses(&runtime.add(&Container::new(&new)));
        assert!(given.iter().all(|it| !taken.contains(it)), "{given:?}");
        runtime.del(&Container::new(&new));
    }
    for container in &containers {
        runtime.del(container);
    }
    assert_eq!(pods(&agent), [""; 0]);
    assert!(!agent.problems_text().contains("adopted"));
    assert_no_container_state(&node);
}

#[test]
fn pod_that_lost_its_labels_stays_isolated() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (client, db) = (bed.pod(&node, "client", 9), bed.namespace("db"));
    bed.manifest(
        "policy.yaml",
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db, namespace: shop},\n \
         spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress]}}\n",
    );
    let mut agent = bed.service_agent_with(&node, &[&client], "policies = true\n");
    let labels = json!({ "args": { "cni": { "labels": [{ "key": "app", "value": "db" }] } } });
    let db_addresses = addresses(&Runtime::new(&agent).with(labels).add(&pod(&db, "db")));
    agent.kill();
    fs::remove_file(file(&agent, "commands")).expect("a checkpoint");
    fs::remove_dir_all(bed.pins().join(format!("_{}", agent.name))).expect("a copy");
    agent.start();
    assert_reaches(&node.namespace, &db_addresses);
    assert_reaches(&client.namespace, &["169.254.1.1".to_owned()]);
    assert_eq!(client.namespace.ping(&db_addresses[0], 1, 56), 0);
}

#[test]
fn del_succeeds_without_the_agent_which_then_releases_the_address() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let runtime = Runtime::new(&agent);
    let runtime = runtime.with(json!({ "runtimeConfig": { "ips": ["10.244.1.7"] } }));
    let inside = bed.namespace("web");
    let container = pod(&inside, "web");
    for hung in [false, true] {
        runtime.add(&container);
        if hung {
            agent.signal("-STOP");
        } else {
            agent.kill();
        }
        runtime.del(&container);
        assert_eq!(inside.interface(&[], "eth0"), "");
        if hung {
            agent.signal("-CONT");
            wait_for("the agent to catch up", || pods(&agent).is_empty());
        } else {
            runtime.del(&container);
            agent.start();
            assert_eq!(pods(&agent), [""; 0]);
        }
        assert_no_container_state(&node);
    }
    // A running agent that the plugin did not reach still accepts the next ADD.
    runtime.add(&container);
    runtime.with(json!({ "node": "other" })).del(&container);
    runtime.add(&container);
    assert_reaches(&node.namespace, &["10.244.1.7".to_owned()]);
}

#[test]
fn a_full_runtime_directory_does_not_prevent_a_start() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, db) = (bed.pod(&node, "web", 2), bed.pod(&node, "db", 3));
    let mut agent = bed.agent(&node, &[&web, &db], &[], "count = 1");
    agent.stop();
    agent.cleanup();
    let run = bed.directory.path().join("run");
    fs::create_dir(&run).expect("a directory");
    // The filler takes the last block and the last inode.
    let script = "mount -t tmpfs -o size=4k,nr_inodes=2 none \"$0\" && echo > \"$0/filler\" && \
                  exec \"$@\" --directory \"$0\"";
    let mut command = node.namespace.command("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(&run);
    command.args([env!("CARGO_BIN_EXE_viaduct"), "run", "--config"]);
    command.arg(agent.file());
    let mut process = Process::start(command);
    assert_eq!(process.line(), "ready");
    assert_reaches(&web.namespace, &[db.v4()]);
    let forwarding = node
        .namespace
        .run("sysctl -n net.ipv4.conf.veth-web.forwarding");
    assert_eq!(forwarding.trim(), "1");

    let pid = process.id().to_string();
    let mut remount = node.namespace.command("nsenter");
    remount.args([
        "--mount",
        "--target",
        &pid,
        "mount",
        "-o",
        "remount,nr_inodes=9",
    ]);
    assert!(remount.arg(&run).status().expect("mount runs").success());
    let socket = format!("/proc/{pid}/root{}/{}.sock", run.display(), agent.name);
    wait_for("the control socket", || Path::new(&socket).exists());
}

/// Starts a process as the user `uid` that holds those of the agent's locks that it can take.
fn hold_locks(namespace: &Namespace, uid: &str, agent: &TestAgent) -> Process {
    let script = "import contextlib, fcntl, os, signal, socket, sys\n\
        uid, lock = sys.argv[1:]\n\
        os.setuid(int(uid))\n\
        with contextlib.suppress(PermissionError): fcntl.flock(os.open(lock, os.O_RDONLY), fcntl.LOCK_EX)\n\
        held = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n\
        held.bind('\\0viaduct/router')\n\
        print('held', flush=True)\n\
        signal.pause()";
    fs::set_permissions(&agent.directory, fs::Permissions::from_mode(0o755)).expect("its mode");
    let mut command = namespace.command(PYTHON);
    command.args(["-c", script, uid]).arg(file(agent, "lock"));
    let mut process = Process::start(command);
    assert_eq!(process.line(), "held");
    process
}

#[test]
fn only_an_agent_can_block_a_start() {
    let mut bed = Testbed::new();
    let (node, mut agent) = one_agent(&mut bed);
    let (config, other) = (agent.file.clone(), bed.directory.path().join("other"));
    let assert_refused = |directory: &Path, why: &str| {
        let mut command = node.namespace.command("timeout");
        command.args(["60", env!("CARGO_BIN_EXE_viaduct"), "run", "--config"]);
        let output = command
            .arg(&config)
            .arg("--directory")
            .arg(directory)
            .output();
        let output = output.expect("viaduct runs");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{errors}");
        assert!(errors.contains(why), "{errors}");
    };
    agent.kill();
    let release = hold_locks(&node.namespace, "0", &agent);
    assert_refused(&agent.directory, "it holds");
    assert_refused(&other, "running in this network namespace");
    drop(release);

    let _nobody = hold_locks(&node.namespace, "65534", &agent);
    agent.start();
    let lock = fs::metadata(file(&agent, "lock")).expect("a lock file");
    assert_eq!(lock.permissions().mode() & 0o077, 0);
    assert_refused(&other, "running in this network namespace");
    agent.stop();
    agent.cleanup();
}

#[test]
fn an_identical_add_succeeds_and_a_conflicting_one_fails() {
    let mut bed = Testbed::new();
    let (node, agent) = one_agent(&mut bed);
    let web = bed.pod(&node, "web", 2);
    let port = "pod add --interface veth-web --address 10.244.1.2";
    let route = "route add 10.244.7.0/24 --vtep 192.0.2.7 --peer far";
    for (command, succeeds) in [
        (port, true),
        (port, true),
        (port.replace("1.2", "1.3").as_str(), false),
        (route, true),
        (route, true),
        (route.replace("2.7", "2.8").as_str(), false),
    ] {
        let (done, output) = agent.command(command);
        assert_eq!(done, succeeds, "{command}: {output}");
    }
    // A start script also recreates the veth pair.
    node.namespace.run("ip link del veth-web");
    web.plug(&node);
    assert!(agent.command(port).0);
    assert_reaches(&node.namespace, &[web.v4()]);
    assert!(agent.command("route del 10.244.7.0/24").0);
    let routes = agent.routes().routes;
    assert!(routes.is_empty(), "it was stored once: {routes:?}");
}
