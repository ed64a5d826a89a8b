//! Writes tables to a real kernel, each test in a network namespace of its own, and reads them back
//! with `nft`.

use std::net::IpAddr;

use ipnet::IpNet;

use super::*;
use crate::Field::{Daddr, Dport, Mark};
use crate::testing::{in_namespace, nft};
use crate::{Chain, Element, Family, Hook, Key, ListSet, Rule, Value, Verdict};

const V4: Family = Family::V4;

/// Lists the kernel's chains, sets and elements, sorted, because they are listed in order of creation.
fn listing() -> Vec<String> {
    let text = nft("list ruleset").replace("\n\n", "\n");
    let text = text.split_once("\"node a\"\n").expect("the comment").1;
    let sort_elements = |block: &str| {
        let (head, elements) = block.split_once("elements = {").unwrap_or((block, ""));
        let mut elements: Vec<_> = elements.split([',', '}']).map(str::trim).collect();
        elements.sort_unstable();
        format!("{head}{elements:?}")
    };
    let mut blocks: Vec<_> = text.split("\n\t}\n").map(sort_elements).collect();
    blocks.sort();
    blocks
}

fn prefix(text: &str) -> Value {
    text.parse::<IpNet>().expect("a prefix").into()
}

fn address(last: u8) -> IpAddr {
    [10, 0, 0, last].into()
}

/// Returns a table with a verdict map, and for each number a chain, a set and a map element.
fn table(numbers: &[u8], ranges: &[&str]) -> Table {
    let mut table = Table::new("node a".to_owned());
    let dispatch = Rule::new().verdict_map(Daddr(V4), "pods");
    let short = || ranges.iter().map(|it| prefix(it));
    let padding = (0..=Rule::MAX_COMPARED_RANGES).map(|it| prefix(&format!("198.18.{it}.0/25")));
    let rules = [
        dispatch,
        Rule::new().is_any_of(Daddr(V4), short()).counter(),
        (Rule::new().is_none_of(Daddr(V4), short().chain(padding))).counter(),
    ];
    table.add_chain("input", Chain::filter(Hook::Input, 0, rules));
    table.add_set("pods", Set::verdict_map([Daddr(V4)]));
    table.add_set("ranges", Set::new([Daddr(V4)]).with_intervals());
    table.add_set("pairs", Set::new([Daddr(V4), Dport]).with_intervals());
    for range in ranges {
        table.insert("ranges", Element::new(prefix(range)));
        let pair = Key::new(prefix(range)).and(Value::range(80_u16, u16::MAX));
        table.insert("pairs", pair.element());
    }
    let mut lists = ListSet::new(Dport);
    for number in numbers {
        let list = lists.add_list();
        lists.insert(list, u16::from(*number));
        let listed = Rule::new()
            .in_set(ListSet::key(list, Dport), "lists")
            .accept();
        let name = format!("pod_{number}");
        table.add_set(&*name, Set::new([Dport]));
        table.insert(&name, Element::new(u16::from(*number)));
        let rule = Rule::new()
            .in_set(Dport, &*name)
            .counter()
            .verdict(Verdict::Drop);
        table.add_chain(
            &*name,
            Chain::new([listed, rule.comment("a \"quoted\" name")]),
        );
        let element = Key::new(address(*number)).with_verdict(&Verdict::Jump(name.into()));
        table.insert("pods", element);
    }
    table.add_set("lists", lists.set());
    table
}

#[test]
fn updates_in_place_equal_what_nft_makes_of_the_script() {
    let steps = [
        table(&[], &[]),
        table(&[1, 2], &["10.0.0.0/24", "10.0.1.0/25"]),
        table(&[2, 3], &["0.0.0.0/8", "10.0.1.0/25", "240.0.0.0/4"]),
        table(&[3], &["0.0.0.0/0"]),
        table(&(1..=255).collect::<Vec<_>>(), &["255.255.255.255/32"]),
        table(&[], &[]),
    ];
    in_namespace(|socket| {
        let mut installed = None;
        for desired in &steps {
            let expected = installed.map_or(Written::Rewritten, |_| Written::InPlace);
            assert_eq!(
                write(socket, &LiveSets::default(), installed, desired),
                Ok(expected)
            );
            let by_nft = in_namespace(|_| {
                nft(&desired.script());
                listing()
            });
            assert_eq!(listing(), by_nft);
            installed = Some(desired);
        }
    });
}

#[test]
fn a_rewrite_keeps_the_elements_of_dynamic_sets_that_still_fit() {
    let with_map = |key| {
        let mut table = table(&[], &[]);
        table.add_set("clients", Set::map([key], [Mark]).dynamic(16));
        table
    };
    in_namespace(|socket| {
        write(socket, &LiveSets::default(), None, &with_map(Daddr(V4))).expect("a table");
        nft("add element inet viaduct clients { 10.0.0.1 timeout 2h expires 1h : 7 }");
        assert_eq!(
            write(socket, &LiveSets::default(), None, &with_map(Daddr(V4))),
            Ok(Written::Rewritten)
        );
        let clients = nft("list map inet viaduct clients");
        let is_kept = ["59m", "1h "].map(|left| format!("10.0.0.1 timeout 2h expires {left}"));
        assert!(is_kept.iter().any(|it| clients.contains(it)), "{clients}");
        write(socket, &LiveSets::default(), None, &with_map(Dport)).expect("a table");
        assert!(!nft("list map inet viaduct clients").contains("elements"));
    });
}

#[test]
fn a_rewrite_drops_dynamic_elements_that_the_kernel_rejects() {
    let with_clients = |set: Set| {
        let mut table = table(&[], &[]);
        table.add_set("clients", set.dynamic(16));
        table
    };
    in_namespace(|socket| {
        write(
            socket,
            &LiveSets::default(),
            None,
            &with_clients(Set::new([Daddr(V4)])),
        )
        .expect("a table");
        nft("add element inet viaduct clients { 10.0.0.1 timeout 2h }");
        // The element's key fits the map, but the element has no verdict.
        let desired = with_clients(Set::verdict_map([Daddr(V4)]));
        assert_eq!(
            write(socket, &LiveSets::default(), None, &desired),
            Ok(Written::Rewritten)
        );
        assert!(!nft("list map inet viaduct clients").contains("elements"));
    });
}

#[test]
fn a_bad_table_names_its_fault_and_changes_nothing() {
    in_namespace(|socket| {
        let good = table(&[1], &[]);
        write(socket, &LiveSets::default(), None, &good).expect("a table");
        let before = listing();
        for (rule, expected) in [
            (
                Rule::new().jump("missing"),
                "the kernel rejected the rule `jump missing` of chain bad: No such file",
            ),
            (
                Rule::new().is(Dport, 80_u32),
                "cannot encode the rule `th dport 0x00000050` of chain bad",
            ),
        ] {
            let mut bad = table(&[2], &[]);
            bad.add_chain("bad", Chain::new([rule]));
            let error =
                write(socket, &LiveSets::default(), Some(&good), &bad).expect_err("a bad table");
            assert!(error.to_string().starts_with(expected), "{error}");
            assert_eq!(listing(), before);
        }
    });
}
