//! A test host that runs systemd.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Node, Process, Testbed, run_ok, wait_for};

/// A container that runs systemd in its own namespaces and cgroup. It is killed on drop.
pub struct SystemdMachine {
    node: Node,
    cgroup: PathBuf,
    init: Process,
}

impl SystemdMachine {
    pub fn start(bed: &Testbed, node: Node) -> Self {
        let mounts = fs::read_to_string("/proc/mounts").expect("mounts");
        let mut groups = mounts
            .lines()
            .filter(|it| it.split(' ').nth(2) == Some("cgroup2"));
        let groups = groups
            .next()
            .and_then(|it| it.split(' ').nth(1))
            .expect("a cgroup v2 mount");
        let group = Path::new(groups).join(&bed.id);
        fs::create_dir(&group).expect("a cgroup");
        let directory = bed.directory.path().join("machine");
        fs::create_dir(&directory).expect("a directory");
        let mut command = node.namespace.command("sh");
        let script = "echo $$ >\"$1/cgroup.procs\"; exec unshare --mount --pid --fork --uts --ipc --cgroup --kill-child sh \"$2\" \"$3\"";
        command.args(["-c", script, "sh"]).arg(&group);
        command
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/common/machine.sh"
            ))
            .arg(directory);
        let first = Process::start(command);
        let machine = Self {
            node,
            cgroup: group,
            init: first,
        };
        wait_for("the machine to start", || {
            machine.succeeds("systemctl is-active sysinit.target")
        });
        machine
    }

    fn command(&self, script: &str) -> Command {
        let mut pids = Command::new("pgrep");
        let pids = pids
            .args(["-P", &self.init.id().to_string()])
            .output()
            .expect("pgrep runs");
        let mut command = self.node.namespace.command("nsenter");
        command.args([
            "--all",
            "--target",
            String::from_utf8_lossy(&pids.stdout).trim(),
            "sh",
            "-c",
        ]);
        command.arg(script).stdin(Stdio::null());
        command
    }

    pub fn succeeds(&self, script: &str) -> bool {
        self.command(script)
            .output()
            .is_ok_and(|it| it.status.success())
    }

    pub fn run(&self, script: &str) -> String {
        run_ok(&mut self.command(script))
    }

    /// Copies one of the host's files into the machine.
    pub fn copy(&self, file: &Path, to: &str) {
        let file = fs::File::open(file).expect("a file");
        let copied = self.command(&format!("cat >{to}")).stdin(file).status();
        assert!(copied.expect("a shell").success());
    }

    /// Returns a property of the agent's systemd unit.
    pub fn unit_property(&self, property: &str) -> String {
        let output = self.run(&format!(
            "systemctl show --value --property {property} viaduct"
        ));
        output.trim().to_owned()
    }
}

impl Drop for SystemdMachine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self
                .command("systemctl status viaduct; journalctl --no-pager -n 50")
                .output();
            eprintln!(
                "{}",
                log.map(|it| String::from_utf8_lossy(&it.stdout).into_owned())
                    .unwrap_or_default()
            );
        }
        self.init.signal("-KILL");
        self.init.wait_exit("the machine to end");
        // A cgroup stays busy briefly after its processes exit.
        let group = self.cgroup.display().to_string();
        wait_for("the cgroups to be removed", || {
            let _ = Command::new("find")
                .args([&group, "-depth", "-type", "d", "-exec", "rmdir", "{}", "+"])
                .output();
            fs::metadata(&self.cgroup).is_err_and(|it| it.kind() == ErrorKind::NotFound)
        });
    }
}
