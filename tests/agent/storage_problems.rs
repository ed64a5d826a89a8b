//! Files that the agent cannot reload or write show in `status` and `doctor`, until they are fixed.

use std::fs;
use std::process::Command;

use crate::common::{AgentSetup, CLUSTER, LONG_HEARTBEAT, TestAgent, Testbed, run_ok, wait_for};

/// Waits until `status` reports `text`, and checks `doctor`. Then calls `fix`.
#[track_caller]
fn check_reported_until(agent: &TestAgent, text: &str, fix: impl FnOnce()) {
    wait_for(text, || agent.problems_text().contains(text));
    wait_for("readiness", || agent.status().ready);
    let (is_healthy, output) = agent.command("doctor -o json");
    assert!(!is_healthy && output.contains(text), "{output}");
    fix();
    wait_for("the report to end", || {
        !agent.problems_text().contains(text)
    });
}

#[test]
fn rejected_reloads_and_failed_writes_are_reported_until_fixed() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let more = format!(
        "{}[kubernetes]\nmanifests = \"{}\"\n",
        bed.gossip(1, CLUSTER),
        bed.manifests().display()
    );
    let setup = AgentSetup {
        workers: LONG_HEARTBEAT,
        more: &more,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[], &[], &setup);
    for change in ["pears = []\n", "[encryption]\n"] {
        agent.reload(|text| text + change);
        check_reported_until(&agent, "cannot reload the configuration", || {
            agent.reload(|text| text.replace(change, ""));
        });
    }

    // A directory takes the place of a temporary file.
    let cache = format!("{}.manifests", agent.name);
    let obstacle = bed.directory.path().join(&cache).join("index-v1.new");
    wait_for("the cache", || fs::create_dir(&obstacle).is_ok());
    bed.manifest("empty.yaml", "");
    check_reported_until(&agent, &cache, || {
        fs::remove_dir(&obstacle).expect("removed");
    });

    agent.stop();
    let state = bed.directory.path().join("state");
    let file = state.join(format!("{}.incarnation", agent.name));
    let before = fs::read(&file).expect("an incarnation");
    let state = state.display().to_string();
    agent.mount(&format!(
        "mount --bind {state} {state}\nmount -o remount,ro,bind {state}"
    ));
    agent.start();
    let run = |command: &str| {
        let pid = agent.pid().to_string();
        run_ok(Command::new("nsenter").args(["--mount", "--target", &pid, "sh", "-c", command]));
    };
    check_reported_until(&agent, ".incarnation: Read-only", || {
        run(&format!("mount -o remount,rw,bind {state}"));
    });
    assert_ne!(fs::read(&file).expect("an incarnation"), before);

    run(&format!(
        "mount -t tmpfs -o size=64k none {state} && ! head -c 1M /dev/zero >{state}/filler"
    ));
    check_reported_until(&agent, "state: no storage space", || {
        run(&format!("rm {state}/filler"));
    });
    wait_for("all files", || {
        !agent.problems_text().contains("cannot write")
    });
}
