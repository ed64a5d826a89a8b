//! Checks for required kernel modules that some distributions ship in a separate package.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use viaduct_api::finding::Finding;

/// The required kernel modules. Each entry has a module's name and a description of what fails
/// without the module.
const NEEDED: [(&str, &str); 5] = [
    (
        "vxlan",
        "there is no kernel fallback for traffic between nodes",
    ),
    (
        "nf_tables",
        "the kernel fallback does not drop spoofed packets, and network policies are not enforced",
    ),
    (
        "nft_fib_inet",
        "the nftables table cannot be written, so the node does not become ready",
    ),
    ("sch_ingress", FILTERS),
    ("cls_bpf", FILTERS),
];
const FILTERS: &str = "eBPF programs cannot attach as tc filters, so backends of kube-proxy Services see the \
     client's node instead of the client, and before Linux 6.6 they cannot attach at tc at all";

/// Returns a warning for each missing kernel module. Returns no warnings if the kernel's module
/// lists are unavailable, for example in a container.
pub(crate) fn findings() -> Vec<Finding> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let directory = Path::new("/lib/modules").join(release.trim());
    missing(&directory)
        .into_iter()
        .map(|(name, harm)| {
            Finding::warning(format!(
                "the kernel has no module {name}: {harm}; install the kernel's extra modules \
                 (linux-modules-extra-{0} or kernel-modules-extra-{0})",
                release.trim()
            ))
        })
        .collect()
}

/// Returns the required modules that are neither listed in `directory` nor already loaded.
fn missing(directory: &Path) -> Vec<(&'static str, &'static str)> {
    // In both files, each line starts with a module's path.
    let lists = ["modules.dep", "modules.builtin"].map(|it| fs::read_to_string(directory.join(it)));
    let [Ok(loadable), Ok(built_in)] = lists else {
        return Vec::new();
    };
    let known: BTreeSet<String> = loadable
        .lines()
        .chain(built_in.lines())
        .map(module_name)
        .collect();
    let is_missing =
        |name: &str| !known.contains(name) && !Path::new("/sys/module").join(name).exists();
    NEEDED
        .into_iter()
        .filter(|(name, _)| is_missing(name))
        .collect()
}

/// Extracts the module name from a line of a kernel module list. For example, the line
/// `kernel/drivers/net/vxlan/vxlan.ko.xz: ...` gives `vxlan`.
fn module_name(line: &str) -> String {
    let path = line.split(':').next().unwrap_or_default();
    let file = path.rsplit('/').next().unwrap_or_default();
    file.split('.').next().unwrap_or_default().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_that_are_listed_nowhere_are_missing() {
        let directory = tempfile::tempdir().expect("a folder");
        let write =
            |file: &str, text: &str| fs::write(directory.path().join(file), text).expect("written");
        assert_eq!(missing(directory.path()), [], "nothing is listed");
        write(
            "modules.dep",
            "kernel/net/sched/cls-bpf.ko.zst:\nkernel/net/sched/sch_ingress.ko: kernel/net/x.ko\n",
        );
        write("modules.builtin", "kernel/net/netfilter/nf_tables.ko\n");
        let names = missing(directory.path()).into_iter().map(|it| it.0);
        let mut expected = vec!["vxlan", "nft_fib_inet"];
        expected.retain(|it| !Path::new("/sys/module").join(it).exists());
        assert_eq!(names.collect::<Vec<_>>(), expected);
    }
}
