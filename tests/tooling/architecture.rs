//! Checks the dependencies between crates, and between the modules of each crate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Pairs each crate with the workspace crates that it is allowed to depend on. Crate names omit the
/// `viaduct-` prefix.
const ALLOWED: &[(&str, &str)] = &[
    ("viaduct", "cli"),
    (
        "cli",
        "daemon reconciler api config encap gossip kubernetes map migrate model netlink pktgen \
         process router",
    ),
    (
        "daemon",
        "reconciler api balancer bgp cni config dns encap fib ir gossip kubernetes model mounts \
         netlink netlink-client nftables policy process router services wireguard",
    ),
    (
        "migrate",
        "api config daemon ir kubernetes model process services",
    ),
    ("map", "api model process"),
    ("ingress", "api config kubernetes model mounts process"),
    (
        "reconciler",
        "config gossip netlink nftables policy services fib ir encap mounts",
    ),
    ("dns", "kubernetes model ir"),
    ("kubernetes", "api model ir mounts"),
    ("policy", "model nftables fib ir"),
    ("services", "model nftables fib ir"),
    ("model", "ir"),
    ("netlink", "ir encap mounts netlink-client"),
    ("nftables", "ir encap netlink-client"),
    ("pktgen", "router encap"),
    ("router", "fib ir encap mounts netlink-client"),
    ("wireguard", "encap"),
    ("process", "config netlink-client"),
    ("fib", "encap"),
    ("api", ""),
    ("balancer", ""),
    ("bgp", ""),
    ("cni", "mounts netlink-client"),
    ("config", ""),
    ("encap", ""),
    ("gossip", "mounts"),
    ("ir", ""),
    ("mounts", ""),
    ("netlink-client", ""),
    ("benches", "router fib encap"),
    ("compare", "pktgen router wireguard encap"),
    ("fuzz", "fuzz-parsers reconciler gossip router fib ir encap"),
    (
        "fuzz-parsers",
        "reconciler api balancer bgp cni config encap ir gossip kubernetes model mounts netlink \
         policy services",
    ),
];

/// Pairs each group of workspace crates with the third-party packages that those crates must not
/// depend on.
const FORBIDDEN: &[(&str, &str)] = &[
    (
        "router wireguard fib ir encap mounts netlink-client cni",
        "tokio tracing clap",
    ),
    ("model services policy", "tokio kube k8s-openapi"),
    (
        "reconciler gossip kubernetes dns ingress balancer bgp",
        "xsk-rs aya rtnetlink",
    ),
    ("netlink nftables", "xsk-rs aya kube k8s-openapi"),
    ("daemon", "clap ratatui"),
];

/// The top directories with crates. Each may depend only on those after it.
const DIRECTORIES: &str = "tests benches src cli ingress control router config encap";

fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args("metadata --format-version 1 --no-deps --offline".split(' '))
        .output()
        .expect("cargo metadata runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

fn lists(words: &str, name: &str) -> bool {
    words.split(' ').any(|word| word == name)
}

#[test]
fn crate_dependencies_point_down() {
    let packages = packages();
    assert_eq!(packages.len(), ALLOWED.len(), "a crate has no rule");
    for package in packages {
        let name = package["name"].as_str().expect("a name");
        let name = name.trim_start_matches("viaduct-");
        let rule = ALLOWED.iter().find(|(it, _)| *it == name);
        let (_, allowed) = rule.expect("a rule for each crate");
        let dependencies = package["dependencies"].as_array().expect("dependencies");
        for dependency in dependencies.iter().filter(|it| it["kind"].is_null()) {
            let dependency = dependency["name"].as_str().expect("a name");
            let is_allowed = match dependency.strip_prefix("viaduct-") {
                Some(own) => lists(allowed, own),
                None => !(FORBIDDEN.iter())
                    .any(|(crates, banned)| lists(crates, name) && lists(banned, dependency)),
            };
            assert!(is_allowed, "{name} must not depend on {dependency}");
        }
    }
}

#[test]
fn directory_dependencies_point_down() {
    let rank = |path: &Value| {
        let path = Path::new(path.as_str().expect("a path"));
        let path = path.strip_prefix(env!("CARGO_MANIFEST_DIR")).expect("ours");
        let rank = DIRECTORIES.split(' ').position(|it| path.starts_with(it));
        rank.unwrap_or_else(|| panic!("{} is in no listed directory", path.display()))
    };
    for package in packages() {
        let own = rank(&package["targets"][0]["src_path"]);
        let dependencies = package["dependencies"].as_array().expect("dependencies");
        for dependency in dependencies.iter().filter(|it| it["path"].is_string()) {
            let (name, path) = (&package["name"], &dependency["path"]);
            assert!(own <= rank(path), "{name} must not depend on {path}");
        }
    }
}

/// Returns a map from the path of each module below `root` to that module's source code. Comments
/// and tests are stripped from the code.
fn modules(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut modules = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let name = path.file_stem().expect("a name").to_string_lossy();
        if lists("bin tests testing", &name) {
            continue;
        }
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("a readable directory");
            pending.extend(entries.map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let mut module = path.with_extension("");
            if lists("lib main mod", &name) {
                module.pop();
            }
            let text = fs::read_to_string(&path).expect("a readable file");
            let code = text.lines().take_while(|line| *line != "mod tests {");
            let code: Vec<_> = code.filter(|it| !it.trim().starts_with("//")).collect();
            modules.insert(module, code.join("\n"));
        }
    }
    modules
}

/// Returns the modules that `code` refers to with `crate::` or `super::`, as file system paths.
fn imports(root: &Path, module: &Path, code: &str) -> Vec<PathBuf> {
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let starts = code.match_indices("crate::");
    let starts = starts.chain(code.match_indices("super::"));
    let mut found = Vec::new();
    for (at, _) in starts.filter(|(at, _)| !code[..*at].ends_with(is_path)) {
        let (prefix, rest) = code[at..].split_at(code[at..].find(|c| !is_path(c)).unwrap_or(0));
        let group = rest.strip_prefix('{').and_then(|it| it.split('}').next());
        for item in group.unwrap_or_default().split(',') {
            let mut path = module.to_owned();
            for segment in format!("{prefix}{}", item.trim()).split("::") {
                match segment {
                    "crate" => root.clone_into(&mut path),
                    "super" => _ = path.pop(),
                    name => path.push(name),
                }
            }
            found.push(path);
        }
    }
    found
}

/// Checks that sibling modules have no dependency cycles, at every depth of the module tree. A
/// module and its parent are allowed to use each other.
#[test]
fn modules_have_no_cycles() {
    let mut edges: BTreeSet<(PathBuf, PathBuf)> = BTreeSet::new();
    for package in packages() {
        let manifest = package["manifest_path"].as_str().expect("a path");
        let root = Path::new(manifest).with_file_name("src");
        if !root.exists() {
            continue;
        }
        let modules = modules(&root);
        for (module, code) in &modules {
            for import in imports(&root, module, code) {
                let pairs = module.iter().zip(&import);
                let shared = pairs.take_while(|(one, other)| one == other).count();
                let [from, to] = [module, &import].map(|it| it.iter().take(shared + 1));
                let (from, to): (PathBuf, PathBuf) = (from.collect(), to.collect());
                if from.parent() == to.parent() && modules.contains_key(&to) {
                    edges.insert((from, to));
                }
            }
        }
    }
    assert!(edges.len() > 500, "only {} imports were found", edges.len());
    // An edge from a source, or to a sink, is in no cycle.
    loop {
        let (users, used): (BTreeSet<_>, BTreeSet<_>) = edges.iter().cloned().unzip();
        let before = edges.len();
        edges.retain(|(from, to)| used.contains(from) && users.contains(to));
        if edges.len() == before {
            break;
        }
    }
    assert!(edges.is_empty(), "import cycles: {edges:#?}");
}
