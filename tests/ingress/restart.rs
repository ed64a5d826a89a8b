//! Restarts the proxy of a test, to change its configuration or to read its log.

use std::fs::{self, File};
use std::path::Path;

use crate::common::{HTTP, IngressSite, Process, wait_for};

/// Restarts the proxy, with `hosts` as its `/etc/hosts`. Returns a function that reads its log.
pub(super) fn restart(site: &mut IngressSite, hosts: Option<&Path>) -> impl Fn() -> String + use<> {
    let Some(hosts) = hosts.and_then(Path::to_str) else {
        return restart_under(site, &[]);
    };
    let mount = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
    restart_under(site, &["unshare", "--mount", "sh", "-c", mount, hosts])
}

/// Restarts the proxy as an argument of the command `wrapper`.
pub(super) fn restart_under(
    site: &mut IngressSite,
    wrapper: &[&str],
) -> impl Fn() -> String + use<> {
    site.ingress.signal("-KILL");
    site.ingress.wait_exit("the proxy's exit");
    let mut command = site.namespace.command("env");
    command.args(wrapper);
    let [config, log] = ["ingress.toml", "ingress.log"].map(|it| site.directory().join(it));
    command.args([env!("CARGO_BIN_EXE_viaduct"), "ingress", "run", "--config"]);
    command.arg(config);
    command.stderr(File::create(&log).expect("a file"));
    site.ingress = Process::start(command);
    wait_for("the proxy to respond", || site.curl(&[HTTP]).is_some());
    move || fs::read_to_string(&log).expect("a file")
}
