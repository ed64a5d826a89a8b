//! Formats a node's rates as plain text.

use std::fmt::Write as _;

use super::{NodeRates, TrafficRates};

impl NodeRates {
    /// Formats the rates as plain text for people and scripts. The first word of each line says
    /// what the line describes.
    pub fn text(&self) -> String {
        let ready = if self.ready { "ready" } else { "NOT READY" };
        let mut out = format!("router {}: {ready}\n", self.node);
        for problem in &self.problems {
            let _ = writeln!(out, "problem: {problem}");
        }
        let _ = writeln!(out, "underlay: {}", self.underlay.text());
        let _ = writeln!(out, "datapaths: {}", self.datapaths.shares());
        for (number, it) in self.workers.iter().enumerate() {
            let _ = writeln!(
                out,
                "worker {number}: {}, {} % CPU, {} packets/s",
                it.state, it.load, it.packets
            );
        }
        for it in &self.pods {
            let _ = writeln!(out, "pod {}: {}, {}", it.name, it.state, it.traffic.text());
        }
        for it in &self.drops {
            let _ = writeln!(
                out,
                "drops {}: {} packets/s, {} total, most at {}",
                it.reason, it.rate, it.packets, it.top_interface
            );
        }
        let (known, bad) = (self.peers, self.unhealthy_peers);
        let _ = writeln!(out, "peers: {known} known, {bad} with a problem");
        for node in &self.nodes {
            let traffic = node
                .traffic
                .map_or_else(String::new, |it| format!("; {}", it.text()));
            let problem = node.problem.as_deref().unwrap_or("healthy");
            let _ = writeln!(out, "peer {}: {problem}{traffic}", node.name);
        }
        out
    }
}

impl TrafficRates {
    fn text(&self) -> String {
        let Self { from, to, drops } = self;
        format!(
            "from it {} packets/s, {} bit/s; to it {} packets/s, {} bit/s; {drops} drops/s",
            from.packets, from.bits, to.packets, to.bits
        )
    }
}
