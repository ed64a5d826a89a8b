//! Tests the page in Chromium, with real mouse and keyboard events.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::json;
use viaduct_map::Graph;
use viaduct_map::Verdict::{Allowed, Denied};
use viaduct_map::draw::{Filter, svg};

use crate::devtools::Tab;
use crate::files::filter;
use crate::graphs::{
    HOSTILE, HOSTILE_SHOWN, LONG_NAME, RULE, cluster, connect, hostile, services, shop,
};
use crate::server::Server;

fn open(graph: Graph, filter: Filter) -> (Server, Tab) {
    let server = Server::start(graph, filter);
    let mut tab = Tab::open(Command::new("unshare"), &server.url, 1400);
    tab.wait_for_text("All namespaces");
    (server, tab)
}

/// Returns an expression for the first element that matches a selector and contains a text.
fn find(selector: &str, text: &str) -> String {
    format!(
        "[...document.querySelectorAll('{selector}')].find(it => it.textContent.includes('{text}'))"
    )
}

impl Tab {
    fn mouse(&mut self, event: &str, [x, y]: [i32; 2], clicks: u8) {
        let event = json!({"type": event, "x": x, "y": y, "button": "left", "clickCount": clicks});
        self.call("Input.dispatchMouseEvent", event);
    }

    fn click(&mut self, element: &str, times: u8) {
        let centre = "(it => [it.x + it.width / 2, it.y + it.height / 2].map(Math.round))";
        let centre = self.evaluate(&format!("{centre}({element}.getBoundingClientRect())"));
        let centre = serde_json::from_value(centre).expect("a point");
        for clicks in 1..=times {
            self.mouse("mousePressed", centre, clicks);
            self.mouse("mouseReleased", centre, clicks);
        }
    }

    /// Zooms out to the whole picture, and clicks a box.
    fn click_box(&mut self, text: &str) {
        self.wait_until(&format!("!!{}", find(".box", text)));
        self.click(&find("button", "Fit"), 1);
        self.click(&find(".box", text), 1);
    }

    /// Checks that each name is whole, inside its box, and at least 12 px high.
    fn assert_legible(&mut self) {
        let illegible = self.evaluate(
            "[...document.querySelectorAll('.box')].filter(box => {
                const shape = [...box.querySelectorAll('rect')].pop().getBBox();
                const lines = [...box.querySelectorAll('.name')];
                const name = lines.map(it => it.textContent).join('');
                return !box.firstChild.textContent.startsWith(`${name} (`) || lines.some(line => {
                    const it = line.getBBox();
                    return it.width > shape.width || it.y + it.height > shape.y + shape.height
                        || parseFloat(getComputedStyle(line).fontSize) * line.getCTM().a < 11.99;
                });
            }).map(it => it.textContent)",
        );
        assert_eq!(illegible, json!([]));
    }

    fn press(&mut self, key: &str) {
        for event in ["keyDown", "keyUp"] {
            self.call("Input.dispatchKeyEvent", json!({"type": event, "key": key}));
        }
    }

    fn wait_for_count(&mut self, selector: &str, count: usize) {
        self.wait_until(&format!(
            "document.querySelectorAll('{selector}').length === {count}"
        ));
    }

    /// Returns each box's left, top, right and bottom on the screen, and checks that none overlap.
    fn boxes(&mut self) -> BTreeMap<String, [i32; 4]> {
        let boxes = self.evaluate(
            "Object.fromEntries([...document.querySelectorAll('.box')].map(box => {
                const it = box.querySelector('rect').getBoundingClientRect();
                return [box.dataset.id, [it.left, it.top, it.right, it.bottom].map(Math.round)];
            }))",
        );
        let boxes: BTreeMap<_, [i32; 4]> = serde_json::from_value(boxes).expect("rectangles");
        for a in boxes.values() {
            let overlaps = |b: &&[i32; 4]| a[0] < b[2] && b[0] < a[2] && a[1] < b[3] && b[1] < a[3];
            assert_eq!(boxes.values().filter(overlaps).count(), 1, "{boxes:?}");
        }
        boxes
    }
}

#[test]
fn mouse_and_keyboard_select_pan_and_zoom() {
    let (server, mut tab) = open(shop(), Filter::default());
    let patterns = "[...document.querySelectorAll('#map .line')].map(it => getComputedStyle(it).strokeDasharray)";
    assert_eq!(tab.evaluate(&format!("new Set({patterns}).size")), 4);
    tab.click(&find(".label.denied", "postgres"), 1);
    for text in [
        "web/frontend → data/postgres",
        "NetworkPolicy data/isolate",
        RULE,
    ] {
        tab.wait_for_text(text);
    }
    tab.press("Escape");
    tab.wait_for_count("aside[hidden]", 1);

    // The focus survives a refresh.
    tab.evaluate(&format!("{}.focus()", find(".label.audited", "")));
    server.update(|graph| graph.links[0].bytes_per_s = 7e9);
    tab.wait_for_text("7 GB/s");
    tab.press("Enter");
    tab.wait_for_text("shop/report → data/postgres");

    let first = |tab: &mut Tab| tab.boxes().into_values().next().expect("a box");
    let before = first(&mut tab);
    tab.mouse("mousePressed", [5, 400], 1);
    tab.mouse("mouseMoved", [55, 450], 0);
    tab.mouse("mouseReleased", [55, 450], 1);
    assert_eq!(first(&mut tab), before.map(|it| it + 50));
    tab.press("+");
    let [left, _, right, _] = first(&mut tab);
    assert!(right - left > before[2] - before[0] + 10);
}

#[test]
fn filters_narrow_namespaces_to_one_connection() {
    let (_server, mut tab) = open(cluster(6, 10), filter(&[], &[Denied], ""));
    tab.wait_for_count(".arrow", 1);
    tab.click(&find("button", "Clear"), 1);
    tab.wait_for_text("10 workloads");
    tab.click(&find(".box", "team-2"), 2);
    tab.wait_until("document.querySelector('select').value === 'team-2'");
    tab.wait_until(&format!("!!{}", find(".box", "app-9")));
    tab.click(&find("button", "audited"), 1);
    tab.wait_for_count(".arrow", 2);
    tab.click(&find("input", ""), 1);
    tab.call("Input.insertText", json!({"text": "443"}));
    tab.wait_for_count(".arrow", 1);
    tab.call("Input.insertText", json!({"text": "x"}));
    tab.wait_for_text("No connections match the filter.");
    tab.evaluate("history.back()");
    tab.wait_for_count(".arrow", 1);
}

#[test]
fn forty_workloads_are_legible_on_one_screen() {
    let (_server, mut tab) = open(services(40), filter(&["shop"], &[], ""));
    tab.assert_legible();
    for [left, top, right, bottom] in tab.boxes().into_values() {
        assert!(left > 0 && top > 50 && right < 1400 && bottom < 860);
    }
    assert_eq!(tab.evaluate(&format!("!{}", find(".box", " more"))), true);
    tab.click(&find(".box", LONG_NAME), 1);
    for text in ["from shop/gateway", "to kube-system/kube-dns"] {
        tab.wait_for_text(text);
    }
    tab.click_box("prometheus");
    tab.wait_for_count("details", 40);
    tab.click(&find("button", "Hide"), 1);
    tab.wait_until(&format!("!{}", find("#map", "9090/tcp")));
    tab.click(&find("button", "Show monitoring/prometheus"), 1);
    tab.wait_until(&format!("!!{}", find(".box", "prometheus")));
}

#[test]
fn every_kind_of_folded_box_opens_on_a_click() {
    let (_server, mut tab) = open(services(200), Filter::default());
    tab.click_box("200 workloads");
    tab.click_box("160 more");
    tab.wait_for_count(".box.inside", 202);
    tab.assert_legible();
    tab.boxes();
    tab.wait_for_text("off screen");
    tab.click_box("51 clients");
    tab.wait_for_count("details", 52);
    let titles = "[...document.querySelectorAll('.arrow')].map(it => it.textContent)";
    tab.wait_until(&format!(
        "{titles}.filter(it => it.includes('5432/tcp')).length === 50"
    ));

    tab.click_box("kube-dns");
    tab.wait_for_count("details", 100);
    let more = find("button", "List more");
    tab.evaluate(&format!("{more}.scrollIntoView()"));
    tab.click(&more, 1);
    tab.wait_for_count("details", 200);
    tab.click(&find("button", "Fold again"), 1);
    tab.wait_for_text("160 more");
}

#[test]
fn refreshes_move_no_box_and_report_gaps() {
    let (server, mut tab) = open(Graph::default(), Filter::default());
    tab.wait_for_text("No connections were recorded.");
    server.update(|graph| *graph = shop());
    tab.wait_for_count(".box", 11);
    let before = tab.boxes();
    server.update(|graph| {
        graph.links.remove(0);
        connect(graph, "shop/search", "data/redis", 6379, Allowed);
        connect(graph, "ops/debug", "shop/cart", 22, Denied);
        connect(graph, "data/redis", "web/admin", 80, Denied);
        connect(graph, "data/redis", "data/redis", 16379, Allowed);
        graph.warnings.push("node-3 did not respond".into());
    });
    tab.wait_for_text("node-3 did not respond");
    let after = tab.boxes();
    assert_eq!(after.len(), 13);
    assert!(
        before.iter().all(|(id, at)| after[id] == *at),
        "{before:?} {after:?}"
    );
    tab.click(&find("button", "Rearrange (6 new)"), 1);
    tab.wait_until(&format!("!{}", find("button", "new")));
    assert_ne!(tab.boxes(), after);
    drop(server);
    tab.wait_for_text("the connection is lost");
    tab.wait_for_count(".box", 13);
}

#[test]
fn a_full_picture_keeps_its_boxes_and_has_room_for_a_denial() {
    let (server, mut tab) = open(cluster(1, 100), filter(&["team-0"], &[], ""));
    let before = tab.boxes();
    server.update(|graph| {
        for link in &mut graph.links {
            link.connections = 1000 - link.connections;
        }
        connect(graph, "team-0/intruder", "team-0/app-0", 22, Denied);
    });
    tab.wait_for_text("intruder");
    let after = tab.boxes();
    assert_eq!(after.len(), before.len() + 1);
    assert!(
        before.iter().all(|(id, at)| after[id] == *at),
        "{before:?} {after:?}"
    );
}

#[test]
fn folded_peers_get_their_own_boxes_when_others_leave() {
    let (server, mut tab) = open(cluster(1, 100), filter(&["team-0"], &[], ""));
    tab.wait_for_text("Peers that do not fit");
    server.update(|graph| {
        graph.links.sort_by_key(|it| it.connections);
        graph.links.truncate(10);
    });
    tab.wait_until(&format!("!{}", find("body", "Peers that do not fit")));
}

#[test]
fn names_stay_text_in_the_page_and_in_svg() {
    let (_server, mut tab) = open(hostile(), filter(&[HOSTILE], &[], ""));
    tab.click(&find(".label", ""), 1);
    tab.wait_for_text("Deciding policies");
    let file = json!(svg(&hostile(), &Filter::default()));
    let file = format!("new DOMParser().parseFromString({file}, 'image/svg+xml').documentElement");
    for root in ["document.body", &file] {
        assert_eq!(
            tab.evaluate(&format!(
                "{root}.querySelectorAll('img, parsererror').length"
            )),
            0
        );
        let text = tab.evaluate(&format!("{root}.textContent"));
        let text = text.as_str().expect("a string");
        assert!(
            text.contains(HOSTILE_SHOWN) && !text.contains(['\0', '\u{202e}']),
            "{text}"
        );
    }
    tab.click_box("");
    tab.wait_for_text("Hide");
    tab.click(&find("button", "Hide"), 1);
    tab.wait_for_text("No connections match the filter.");
    for label in ["Show", "Hidden:"] {
        tab.wait_for_text(&format!("{label} {HOSTILE_SHOWN}/{HOSTILE_SHOWN}"));
    }
}
