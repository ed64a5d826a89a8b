//! Warns about command-line flags that have no effect, given the other flags on the command line.
//! They are not errors, so that a script with one keeps working.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, Parser};

use crate::output::print::write_stderr;

/// The names of the path flags that scripts commonly pass to every command.
const PATHS: [&str; 2] = ["directory", "bpffs"];

/// Parses the process's arguments into `P`, using the clap definition `command`, and prints the
/// [`warnings`].
pub(super) fn parse<P: Parser>(mut command: Command) -> P {
    let matches = command.get_matches_mut();
    for warning in warnings(&command, &matches) {
        warn(&warning);
    }
    P::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Prints a warning about the command line on standard error.
pub(super) fn warn(text: &str) {
    write_stderr(&format!("viaduct: warning: {text}"));
}

/// Returns a warning for each flag that has no effect, and for values that contradict each other.
fn warnings(mut command: &Command, mut matches: &ArgMatches) -> Vec<String> {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        path.push(name);
        (command, matches) = (subcommand, inner);
    }
    let flags = Flags(matches);
    let mut warnings = Vec::new();
    for (id, condition) in ignored_flags(&path, flags) {
        if !flags.has(id) {
            continue;
        }
        let argument = command.get_arguments().find(|it| it.get_id() == id);
        let long = argument.and_then(Arg::get_long).unwrap_or(id);
        warnings.push(format!("--{long} has no effect {condition}"));
    }
    warnings.extend(contradiction(&path, flags));
    warnings
}

/// The parsed arguments of one subcommand, looked up by clap ID (the field name).
#[derive(Clone, Copy)]
struct Flags<'a>(&'a ArgMatches);

impl<'a> Flags<'a> {
    fn has(self, id: &str) -> bool {
        self.0.value_source(id) == Some(ValueSource::CommandLine)
    }

    fn values(self, id: &str) -> Vec<&'a str> {
        let values = self.0.get_raw(id).into_iter().flatten();
        values.filter_map(OsStr::to_str).collect()
    }

    /// Returns the argument's first value, or its default.
    fn value(self, id: &str) -> &'a str {
        self.values(id).first().copied().unwrap_or_default()
    }
}

/// Returns the ID of each flag that would have no effect in this invocation. Each ID is paired with
/// a phrase for the warning, such as "without --url".
fn ignored_flags(path: &[&str], flags: Flags<'_>) -> Vec<(&'static str, &'static str)> {
    let mut found = Vec::new();
    let mut rule = |applies: bool, ids: &[&'static str], condition: &'static str| {
        if applies {
            found.extend(ids.iter().map(|id| (*id, condition)));
        }
    };
    match path {
        [.., "explain"] => {
            rule(!flags.has("url"), &["method", "headers"], "without --url");
            rule(flags.has("url"), &["hex"], "with --url");
            rule(flags.has("format"), &["hex"], "with -o json");
            let ports = ["source_port", "destination_port", "port"];
            rule(
                flags.value("protocol") == "icmp",
                &ports,
                "with --proto icmp",
            );
        }
        ["capture"] => {
            let rotation = ["rotate_mb", "rotate_s", "rotate_files"];
            rule(flags.value("file") == "-", &rotation, "with -w -");
            let rotates = flags.has("rotate_mb") || flags.has("rotate_s");
            let condition = "without --rotate-mb or --rotate-s";
            rule(!rotates, &["rotate_files"], condition);
        }
        ["pktgen"] => {
            let receiver = ["receive_netns", "receive_hook"];
            rule(!flags.has("receive"), &receiver, "without --receive");
            let [sends, reads] = ["engine", "receive_hook"].map(|id| flags.value(id) == "memif");
            rule(!sends, &["send_socket"], "without --engine memif");
            rule(!reads, &["receive_socket"], "with this --receive-hook");
            rule(!sends && !reads, &["queues"], "without memif");
            let tunnel = ["tunnel_port", "vni"];
            rule(!flags.has("tunnel"), &tunnel, "without --tunnel");
            let once = flags.value("what") == "run";
            rule(once, &["repeats"], "without `search`");
            let single = flags.value("destinations") == "1";
            rule(single, &["step"], "with a single destination");
        }
        ["check"] => {
            rule(flags.has("kubernetes"), &PATHS, "with --kubernetes");
            rule(flags.has("migrate"), &PATHS, "with --migrate");
            rule(!flags.has("migrate"), &["kubeconfig"], "without --migrate");
            let has_path = !flags.value("migrate").is_empty();
            rule(has_path, &["kubeconfig"], "with a path");
        }
        ["ingress", "run"] => rule(true, &["bpffs"], "on the ingress proxy"),
        [.., "connectivity"] => rule(true, &["directory"], "on the connectivity test"),
        _ => {}
    }
    found
}

/// Returns a warning if two argument values contradict each other.
fn contradiction(path: &[&str], flags: Flags<'_>) -> Option<String> {
    match path {
        [.., "explain"] if flags.has("port") && !flags.has("frame") => {
            let (port, dport) = (flags.value("port"), flags.value("destination_port"));
            if flags.has("destination_port") {
                (port != dport).then(|| format!("--port {port} has no effect with --dport {dport}"))
            } else {
                let text = "has no effect: it names an interface only with --frame";
                (port.parse::<u16>().is_err()).then(|| format!("--port {port} {text}"))
            }
        }
        ["pktgen"] if flags.has("flows") => {
            let number = |id| flags.value(id).parse::<usize>().unwrap_or(1);
            let needed = number("destinations").max(flags.values("interfaces").len());
            let flows = number("flows");
            (1..needed).contains(&flows).then(|| {
                format!("--flows {flows} leaves destinations or interfaces unused; give at least {needed}")
            })
        }
        ["pod", "add"] => {
            let mut seen = BTreeMap::new();
            flags.values("labels").into_iter().find_map(|label| {
                let (key, _) = label.split_once('=')?;
                let first = seen.insert(key, label).filter(|first| *first != label)?;
                Some(format!("--label {label} overrides --label {first}"))
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::{Cli, KubectlPlugin};

    /// Returns the warnings for a command line.
    fn outcome(line: &str) -> String {
        let pktgen = "pktgen --interface a --gateway 02:00:00:00:00:01 --destination 192.0.2.2";
        let line = line.replace("pktgen", pktgen);
        let line = line.replace("PACKET", "--from a --to b");
        let mut command = Cli::command().no_binary_name(true);
        let matches = command.try_get_matches_from_mut(line.split(' '));
        warnings(&command, &matches.expect(&line)).join("; ")
    }

    #[test]
    fn a_flag_without_effect_is_a_warning() {
        for (line, flag) in [
            ("explain PACKET --method POST", "method"),
            ("explain --frame 00 --port a --header a:b", "header"),
            ("explain PACKET --proto icmp --dport 1", "dport"),
            ("explain PACKET --proto icmp --sport 1", "sport"),
            ("explain PACKET --proto icmp --port 1", "port"),
            ("explain PACKET --port 1 --dport 2", "port"),
            ("explain PACKET --port underlay", "port"),
            ("explain --url http://a --hex", "hex"),
            ("explain PACKET -o json --hex", "hex"),
            ("kubectl explain PACKET -o json --hex", "hex"),
            ("kubectl explain PACKET --method POST", "method"),
            ("capture -w f --rotate-files 2", "rotate-files"),
            ("capture -w - --rotate-mb 1", "rotate-mb"),
            ("capture -w - --rotate-s 1 --rotate-files 2", "rotate-s"),
            ("pktgen --receive-netns b", "receive-netns"),
            ("pktgen --receive-hook tc", "receive-hook"),
            ("pktgen --vni 2", "vni"),
            ("pktgen --tunnel-port 4789", "tunnel-port"),
            ("pktgen --repeats 2", "repeats"),
            ("pktgen --step 2", "step"),
            ("pktgen --flows 2 --destinations 3", "flows"),
            ("pktgen --flows 1 --interface b", "flows"),
            (
                "pod add --interface a --address ::2 --label a=1 --label a=2",
                "label",
            ),
            ("explain PACKET --proto=icmp --sport=40000", "sport"),
            ("pktgen --repeats 1", "repeats"),
            ("check --config f --kubernetes --directory d", "directory"),
            ("check --config f --kubernetes --bpffs d", "bpffs"),
            ("ingress run --config f --bpffs d", "bpffs"),
            ("kubectl connectivity --directory d", "directory"),
        ] {
            let found = outcome(line);
            let expected = format!("--{flag} ");
            assert!(found.starts_with(&expected), "{line}: {found}");
        }
    }

    #[test]
    fn flags_that_take_effect_pass() {
        for line in [
            "explain PACKET --port 1",
            "explain PACKET --hex",
            "explain PACKET --port 1 --dport 1",
            "explain PACKET --proto icmp",
            "explain --frame 00 --port underlay",
            "explain --url http://a --method POST --header a:b",
            "capture -w f --rotate-s 1 --rotate-files 2",
            "pktgen search --repeats 2 --receive b --receive-hook tc --destinations 2 --step 2",
            "pktgen --flows 2 --destinations 2 --interface b",
            "check --config f --directory d --bpffs d",
            "pod add --interface a --address ::2 --label a=1 --label a=1 --label b=2",
            "kubectl flows -n a --viaduct-namespace b --node c --directory d",
        ] {
            assert_eq!(outcome(line), "", "{line}");
        }
    }

    /// Checks that no subcommand flag has the same clap ID as a global flag. If one did, clap would
    /// give the subcommand flag the value of the global flag.
    #[test]
    fn no_flag_shares_its_id_with_a_global_flag() {
        fn visit(command: &Command, mut globals: Vec<String>) {
            for argument in command.get_arguments() {
                let id = argument.get_id().to_string();
                assert!(!globals.contains(&id), "{}: {id}", command.get_name());
                if argument.is_global_set() {
                    globals.push(id);
                }
            }
            for subcommand in command.get_subcommands() {
                visit(subcommand, globals.clone());
            }
        }
        visit(&Cli::command(), Vec::new());
        visit(&KubectlPlugin::command(), Vec::new());
    }
}
