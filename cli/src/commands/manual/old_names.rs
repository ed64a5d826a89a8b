//! Checks that the manual, the help and the examples use only the standard names.

use std::fs;

use clap::Command;
use viaduct_config::{ALIASES, Alias};

use super::markdown::blocks;
use crate::commands::help;
use crate::golden_file;

/// Returns each way to write an old name that is not also ordinary English.
fn old_spellings() -> Vec<String> {
    let mut all = vec![
        "--verdict carried".to_owned(),
        "--verdict refused".to_owned(),
    ];
    for Alias { parents, old, .. } in ALIASES {
        all.extend(match parents {
            _ if old.contains(['_', '-']) => vec![(*old).to_owned()],
            [] => vec![format!("[{old}]"), format!("`{old}."), format!(".{old}.")],
            [table] => vec![
                format!("{table}.{old}"),
                format!("{old} = "),
                format!("`{old}`"),
            ],
            [.., key] => vec![format!("{key} = \"{old}\""), format!("`\"{old}\"`")],
        });
    }
    for command in help::command().get_subcommands() {
        for old in command.get_all_aliases() {
            all.extend([format!("viaduct {old} "), format!("viaduct {old}`")]);
            all.extend(
                command
                    .get_subcommands()
                    .map(|it| format!("`{old} {}", it.get_name())),
            );
        }
    }
    all
}

fn with_subcommands(command: &Command) -> Vec<Command> {
    let below = command.get_subcommands().flat_map(with_subcommands);
    below.chain([command.clone()]).collect()
}

#[test]
fn manual_help_and_examples_use_no_old_name() {
    let pages = blocks()
        .into_iter()
        .filter(|it| it.page != "docs/upgrade.md");
    let mut texts: Vec<_> = pages.map(|it| (it.page, it.text)).collect();
    for mut command in with_subcommands(&help::command()) {
        let help = command.render_long_help().to_string();
        texts.push((format!("{} --help", command.get_name()), help));
    }
    let paths = ["../../examples", "../../deploy/chart/values.yaml"];
    let mut paths = paths.map(golden_file::path).to_vec();
    while let Some(path) = paths.pop() {
        match fs::read_dir(&path) {
            Ok(entries) => paths.extend(entries.map(|it| it.unwrap().path())),
            Err(_) => texts.push((
                path.display().to_string(),
                fs::read_to_string(path).unwrap(),
            )),
        }
    }
    let (spellings, mut problems) = (old_spellings(), Vec::new());
    for (source, text) in &texts {
        for line in text.lines().take_while(|it| *it != "## Old names") {
            // These are a drop reason, a source file and a DNS response code.
            let others = [
                "no_slow_path",
                "hooks.bpf",
                r#"`reject_code`**. Default: `"refused"`"#,
            ];
            let line = others
                .iter()
                .fold(format!("{line} "), |line, it| line.replace(it, ""));
            let found = spellings.iter().filter(|it| line.contains(*it));
            problems.extend(found.map(|old| format!("{source}: {old}: {line}")));
        }
    }
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

#[test]
fn every_command_with_the_json_flag_has_the_output_flag() {
    for command in with_subcommands(&help::command()) {
        let has = |id| command.get_arguments().any(|it| it.get_id() == id);
        assert!(!has("json") || has("format"), "{}", command.get_name());
    }
    let line = "viaduct bugreport --output report.tar.gz -o json";
    help::command()
        .try_get_matches_from(line.split(' '))
        .expect(line);
}
