//! Checks that docs/internals/datapath.md covers every drop reason, and quotes its description
//! exactly.

use std::fmt::Write as _;
use std::fs;

use viaduct_router::DropReason;

const BEGIN: &str = "<!-- reasons -->\n";
const END: &str = "<!-- /reasons -->\n";

fn table() -> String {
    let mut table = String::from("| Reason | Meaning |\n|---|---|\n");
    for reason in DropReason::ALL {
        let _ = writeln!(table, "| `{}` | {} |", reason.label(), reason.sentence());
    }
    table
}

#[test]
fn every_drop_reason_is_documented() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/datapath.md");
    let text = fs::read_to_string(file).expect("docs/internals/datapath.md");
    let (before, rest) = text.split_once(BEGIN).expect("the start marker");
    let (reasons, after) = rest.split_once(END).expect("the end marker");
    for reason in DropReason::ALL {
        let name = format!("`{}`", reason.label());
        assert!(before.contains(&name), "no table row mentions {name}");
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(file, format!("{before}{BEGIN}{}{END}{after}", table())).expect("written");
        return;
    }
    assert_eq!(reasons, table(), "run again with UPDATE_DOCS=1");
}
