//! Packets that the kernel's connection tracking has dropped, in the whole network namespace.

use std::fs;

/// The reason for such drops, and what it means.
pub(super) const CONNTRACK: (&str, &str) = (
    "conntrack",
    "The kernel could not track a new connection: its table was full (nf_conntrack_max), or no source port was free for the translation.",
);

/// How many there are; 0 on a kernel without `CONFIG_NF_CONNTRACK_PROCFS`.
pub(super) fn dropped() -> u64 {
    let text = fs::read_to_string("/proc/net/stat/nf_conntrack");
    dropped_in(&text.unwrap_or_default())
}

/// The file has a line of names, and one of hexadecimal counts for each processor (`ct_cpu_seq_show`, Linux
/// `net/netfilter/nf_conntrack_standalone.c`).
fn dropped_in(text: &str) -> u64 {
    let mut lines = text.lines().map(str::split_whitespace);
    let names = lines.next();
    let column = names.and_then(|mut names| names.position(|it| it == "drop"));
    let counts = lines.filter_map(|mut line| u32::from_str_radix(line.nth(column?)?, 16).ok());
    counts.map(u64::from).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drops_of_all_processors_are_added() {
        let text =
            "entries  drop early_drop\n00000009  0000000a 00000001\n00000009  00000010 00000001\n";
        assert_eq!(dropped_in(text), 26);
        assert_eq!(dropped_in("entries\n00000009\n"), 0);
        assert_eq!(dropped_in(""), 0);
    }
}
