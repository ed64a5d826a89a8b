//! Adds command groups and examples to `--help`. clap has no headings for subcommands.

use std::fmt::Write as _;

use clap::{Command, CommandFactory};

use super::Cli;

/// The headings of `viaduct --help`, each with its commands.
const GROUPS: [(&str, &str); 6] = [
    (
        "Inspect",
        "status top map interfaces routes services peers kubectl version",
    ),
    (
        "Troubleshoot",
        "doctor explain policy flows drops trace capture bugreport pktgen",
    ),
    ("Run", "run check ingress encryption"),
    (
        "Install and remove",
        "mount-bpffs install-cni uninstall-cni cleanup",
    ),
    ("Manage gossip", "key identity ca forget leave join"),
    ("Configure manually", "pod route"),
];

/// Example command lines. Each example appears in the help of the subcommand that it runs, and in
/// the help of that subcommand's parents.
const EXAMPLES: &[&str] = &[
    "status",
    "status -o json",
    "top",
    "map --output svg",
    "interfaces",
    "routes 10.244.2.7",
    "services shop/web",
    "peers",
    "kubectl status",
    "kubectl connectivity",
    "kubectl map",
    "kubectl policy generate --namespace shop",
    "version",
    "doctor",
    "doctor --config /etc/viaduct/viaduct.toml",
    "explain --from shop/web --to shop/db --dport 5432",
    "policy why shop/web-1 shop/db-0 5432",
    "policy check policies.yaml",
    "flows --namespace shop --follow",
    "drops",
    "trace --pod shop/web-1 --drops-only",
    "capture -w web.pcapng --pod shop/web-1",
    "bugreport --output report.tar.gz",
    "pktgen --interface eth0 --destination 192.0.2.2",
    "run --config /etc/viaduct/viaduct.toml",
    "check --config /etc/viaduct/viaduct.toml",
    "check --migrate",
    "check --migrate manifests/",
    "ingress routes",
    "ingress run --config /etc/viaduct/viaduct.toml",
    "encryption key --config /etc/viaduct/viaduct.toml",
    "encryption rotate",
    "mount-bpffs",
    "install-cni",
    "uninstall-cni",
    "cleanup --node node-a",
    "key new",
    "key list",
    "identity --config /etc/viaduct/viaduct.toml",
    "ca new ca.key",
    "forget node-b",
    "leave",
    "join",
    "pod add --interface veth-web --address 10.244.1.7",
    "pod del veth-web",
    "pod list",
    "route add 10.244.2.0/24 --vtep 192.0.2.2 --peer node-b",
    "route del 10.244.2.0/24",
];

/// Returns the clap definition of the `viaduct` command line. Its help text groups the subcommands
/// and includes examples.
pub(super) fn command() -> Command {
    let root = Cli::command();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}:");
        for it in names.split(' ').filter_map(|it| root.find_subcommand(it)) {
            let about = it.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {:<13}  {about}", it.get_name());
        }
    }
    template += "\nOptions:\n{options}{after-help}";
    root.help_template(template)
        .after_help("Run `viaduct COMMAND --help` for a command's options and examples.")
        .mut_subcommands(|it| with_examples(it, &[]))
}

/// Adds examples to the help of `command` and its subcommands. `parents` holds the names of the
/// parent commands of `command`.
fn with_examples(command: Command, parents: &[&str]) -> Command {
    let name = command.get_name().to_owned();
    let mut path = parents.to_vec();
    path.push(&name);
    let mut text = String::new();
    for line in EXAMPLES {
        if line.split(' ').take(path.len()).eq(path.iter().copied()) {
            let _ = write!(text, "\n  viaduct {line}");
        }
    }
    if text.is_empty() {
        return command;
    }
    command
        .after_help(format!("Examples:{text}"))
        .mut_subcommands(|it| with_examples(it, &path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_group_and_an_example() {
        let overview = command().render_help().to_string();
        for it in command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = it.get_name();
            let rows = overview.matches(&format!("\n  {name} ")).count();
            assert_eq!(rows, 1, "{name} in {overview}");
            let help = it.clone().render_long_help().to_string();
            let example = format!("Examples:\n  viaduct {name}");
            assert!(help.contains(&example), "{help}");
        }
    }

    #[test]
    fn examples_parse() {
        for line in EXAMPLES {
            let parser = command().no_binary_name(true);
            parser.try_get_matches_from(line.split(' ')).expect(line);
        }
    }
}
