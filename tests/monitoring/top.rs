//! Tests `viaduct top` in a terminal and without one.

use std::process::{Command, Stdio};

use serde_json::Value;
use viaduct_api::drops::DropVerdict;

use crate::common::{Namespace, Pod, Process, TestAgent, Testbed, run_ok, vtep_mac, wait_for};

const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");

/// A tmux terminal, initially 80 columns by 24 lines.
struct TmuxTerminal {
    node: Namespace,
    directory: String,
}

impl TmuxTerminal {
    /// Opens a terminal that runs a shell script.
    fn new(bed: &Testbed, node: &Namespace, script: &str) -> Self {
        let terminal = Self {
            node: node.clone(),
            directory: bed.directory.path().display().to_string(),
        };
        let size = ["-x", "80", "-y", "24"];
        terminal.tmux(&[&["new-session", "-d"], &size[..], &["sh", "-c", script]].concat());
        terminal
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut tmux = self.node.command("tmux");
        // Set the environment that interactive users have and test machines may lack.
        tmux.env("LC_ALL", "C.UTF-8")
            .env("TERM", "xterm")
            .env("SHELL", "/bin/sh");
        tmux.env("TMUX_TMPDIR", &self.directory).env_remove("TMUX");
        tmux.args(["-u", "-f", "/dev/null", "-L", &self.node.name])
            .args(args);
        tmux
    }

    fn tmux(&self, args: &[&str]) -> String {
        run_ok(&mut self.command(args))
    }

    /// Returns the text on the screen.
    fn contents(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Waits until one line on the screen contains all these words.
    fn await_line(&self, words: &[&str]) {
        let is_it = |line: &str| words.iter().all(|word| line.contains(word));
        wait_for(&format!("{words:?}"), || self.contents().lines().any(is_it));
    }

    /// Waits until this pod is first in the list.
    fn await_first_pod(&self, pod: &Pod) {
        wait_for(&format!("{} to be the first", pod.interface), || {
            let shown = self.contents();
            let mut lines = shown.lines().skip_while(|it| !it.contains("FROM pps"));
            lines
                .nth(1)
                .is_some_and(|it| it.starts_with(&pod.interface))
        });
    }

    fn press(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }
}

impl Drop for TmuxTerminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // tmux may have exited, and a second panic would abort the process.
            let shown = self.command(&["capture-pane", "-p"]).output();
            let shown = shown.map(|it| String::from_utf8_lossy(&it.stdout).into_owned());
            eprintln!("--- the terminal\n{}", shown.unwrap_or_default());
        }
        let _ = self.command(&["kill-server"]).output();
    }
}

/// Starts an agent with three pods. Some of the first pod's packets have been dropped, and the
/// third pod keeps pinging the second.
fn agent_with_traffic(bed: &mut Testbed) -> (Namespace, [Pod; 3], TestAgent, Process) {
    let node = bed.node(1, 1);
    let pods =
        [("idle", 2), ("talks", 3), ("web", 4)].map(|(name, host)| bed.pod(&node, name, host));
    let [idle, talks, web] = &pods;
    let agent = bed.agent(
        &node,
        &[idle, talks, web],
        &[(2, &vtep_mac(2))],
        "count = 1",
    );
    wait_for("the pods' network", || {
        web.namespace.ping(&talks.v4(), 1, 56) == 1
    });
    idle.namespace.run("ip address add 10.244.1.99/32 dev eth0");
    idle.namespace
        .ping_with(&["-I", "10.244.1.99"], &web.v4(), 3, 56);
    let ping = web
        .namespace
        .spawn(&format!("ping -q -i 0.05 {}", talks.v4()));
    (node.namespace, pods, agent, ping)
}

fn top(agent: &TestAgent) -> String {
    let (name, directory) = (&agent.name, agent.directory.display());
    format!("'{VIADUCT}' top --node {name} --directory '{directory}'")
}

#[test]
fn screen_shows_traffic_and_survives_an_agent_restart() {
    let mut bed = Testbed::new();
    let (node, pods, mut agent, _local_ping) = agent_with_traffic(&mut bed);
    let [idle, talks, web] = &pods;
    let screen = TmuxTerminal::new(&bed, &node, &top(&agent));
    screen.await_line(&[&agent.name, " ready ", env!("CARGO_PKG_VERSION")]);
    screen.await_line(&["problem: ", "routes cannot be used"]);
    // The problem lists both routes, and wraps onto a second line.
    screen.await_line(&["10.244.2.0/24 via"]);
    screen.await_line(&["fd00:10:244:2::/64 via"]);
    screen.await_line(&["datapath", " % by "]);
    screen.await_line(&["workers", "0: ", " % "]);
    screen.await_line(&["peers", "1, with a problem: 192.0.2.2"]);
    screen.await_line(&["q quit", "p packets", "b bits", "d drops", "n name"]);
    let mut drops = agent.drops().drops.into_iter();
    let dropped = drops.find(|it| it.verdict != DropVerdict::Punted && it.packets >= 3);
    let reason = dropped.expect("spoofed packets are dropped").reason;
    screen.await_line(&[&reason, " 3 "]);
    // The rate parses as a plain integer: 20 packets a second is below 10,000, and at least 1 on a
    // busy machine.
    wait_for("rates of both pods", || {
        let shown = screen.contents();
        [talks, web].iter().all(|pod| {
            let mut lines = shown.lines().filter(|it| it.starts_with(&pod.interface));
            let words: Vec<_> = lines
                .next()
                .unwrap_or_default()
                .split_whitespace()
                .collect();
            let rate = |at: usize| words.get(at).and_then(|it| it.parse::<u64>().ok());
            words.get(1) == Some(&"up") && rate(2) > Some(0) && rate(4) > Some(0)
        })
    });
    screen.press("n");
    screen.await_first_pod(idle);
    screen.press("r");
    screen.await_first_pod(web);
    screen.press("r");
    screen.press("b");
    screen.await_line(&["3 PODS by bits"]);
    wait_for("the pods with traffic to be first", || {
        let shown = screen.contents();
        let position = |pod: &Pod| shown.find(&format!("\n{}", pod.interface));
        position(idle) > position(talks).max(position(web))
    });
    let _remote_ping = web.namespace.spawn("ping -q -i 0.05 10.244.2.9");
    screen.press("o");
    screen.await_line(&["1 OTHER NODES by bits", "FROM pps"]);
    wait_for("the traffic with the other node", || {
        let shown = screen.contents();
        // A line of the problem text above may start with the same address.
        let mut lines = shown.lines().skip_while(|it| !it.contains("FROM pps"));
        let line = lines.find(|it| it.starts_with("192.0.2.2"));
        let words: Vec<_> = line.unwrap_or_default().split_whitespace().collect();
        let rate = |at: usize| words.get(at).and_then(|it| it.parse::<u64>().ok());
        words.get(1) == Some(&"fault") && rate(2) == Some(0) && rate(4) > Some(0)
    });
    screen.press("o");
    screen.tmux(&["resize-window", "-x", "200", "-y", "50"]);
    screen.await_line(&["INTERFACE", "MOSTLY AT"]);
    screen.await_line(&["PEERS WITH A PROBLEM"]);
    agent.kill();
    screen.await_line(&[&agent.name, " NO RESPONSE "]);
    screen.await_line(&["for ", " s: ", "has stopped and left"]);
    screen.await_line(&[&web.interface]);
    agent.start();
    screen.await_line(&[&agent.name, " ready "]);
}

#[test]
fn terminal_is_restored_on_every_kind_of_exit() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let agent = bed.agent(&node, &[], &[], "count = 1");
    let top = top(&agent);
    let script =
        format!("for end in q TERM HUP; do {top}; echo \"$end: $?\"; stty -a; read -r _; done");
    let screen = TmuxTerminal::new(&bed, &node.namespace, &script);
    for end in ["q", "TERM", "HUP"] {
        screen.await_line(&["q quit"]);
        if end == "q" {
            screen.press("q");
        } else {
            let shell = screen.tmux(&["display-message", "-p", "#{pane_pid}"]);
            let pid = run_ok(Command::new("pgrep").args(["-P", shell.trim(), "viaduct"]));
            run_ok(Command::new("kill").args([&format!("-{end}"), pid.trim()]));
        }
        screen.await_line(&[&format!("{end}: 0")]);
        screen.await_line(&[" icanon "]);
        screen.await_line(&[" echo "]);
        let state = screen.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]);
        assert_eq!(state.trim(), "0 1", "{}", screen.contents());
        screen.press("Enter");
    }
}

#[test]
fn without_a_terminal_output_is_plain_lines() {
    let mut bed = Testbed::new();
    let (_, pods, agent, _local_ping) = agent_with_traffic(&mut bed);
    let run_top = |args: &str| {
        let mut command = Command::new("sh");
        let line = format!("{} {args}", top(&agent));
        run_ok(command.args(["-c", &line]).stdin(Stdio::null()))
    };
    let text = run_top("--count 2");
    let samples = text.matches(&format!("router {}: ", agent.name)).count();
    assert_eq!(samples, 2, "{text}");
    for pod in &pods {
        let line = format!("pod {}: up, from it ", pod.interface);
        assert_eq!(text.matches(&line).count(), 2, "{text}");
    }
    assert!(
        text.contains("peer 192.0.2.2: ") && !text.contains('\x1b'),
        "{text}"
    );
    let object: Value = serde_json::from_str(&run_top("--count 1 -o json")).expect("JSON");
    assert_eq!(object["pods"].as_array().map(Vec::len), Some(3), "{object}");
    // The command exits when its output pipe closes.
    assert_eq!(run_top("| head -n 1").lines().count(), 1);
    let without_agent = Command::new(VIADUCT)
        .args(["top", "--directory", "/nonexistent"])
        .output();
    assert_eq!(without_agent.expect("viaduct runs").status.code(), Some(3));
}
