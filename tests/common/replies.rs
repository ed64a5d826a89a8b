//! Typed replies of an agent's control socket, and assertions on the counters in them.

use serde::de::DeserializeOwned;
use serde_json::Value;
use viaduct_api::drops::{DropVerdict, Drops};
use viaduct_api::interfaces::{Interface, Interfaces, TrafficCounters};
use viaduct_api::nodes::Nodes;
use viaduct_api::peers::Peers;
use viaduct_api::routes::{RouteState, Routes};
use viaduct_api::services::Services;
use viaduct_api::status::{Status, Worker};

use super::{TestAgent, wait_for};

/// Decodes the output of a command that ran with `-o json`. Panics on an error reply.
pub fn decode<T: DeserializeOwned>(text: &str) -> T {
    let json = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    from_json(&json)
}

fn from_json<T: DeserializeOwned>(json: &Value) -> T {
    // Most fields have defaults, so an error reply would decode as an empty struct.
    assert!(json.get("error").is_none(), "{json}");
    T::deserialize(json).unwrap_or_else(|error| panic!("{error}: {json}"))
}

impl TestAgent {
    /// Returns the decoded reply to a control socket request. Panics on an error reply.
    pub fn reply<T: DeserializeOwned>(&self, request: &str) -> T {
        from_json(&self.query(request))
    }

    pub fn status(&self) -> Status {
        self.reply("status")
    }

    pub fn interfaces(&self) -> Interfaces {
        self.reply("ports")
    }

    pub fn routes(&self) -> Routes {
        self.reply("routes")
    }

    pub fn drops(&self) -> Drops {
        self.reply("drops")
    }

    pub fn peers(&self) -> Peers {
        self.reply("peers")
    }

    pub fn nodes(&self) -> Nodes {
        self.reply("nodes")
    }

    pub fn services(&self) -> Services {
        self.reply("services")
    }

    /// Returns the fields of all problems in the agent's status, joined into one string that a test
    /// can search.
    pub fn problems_text(&self) -> String {
        format!("{:?}", self.status().problems)
    }

    /// Returns the row for `name` in the output of `viaduct interfaces`. `name` is either `underlay` or
    /// the name of a pod interface. For packet and byte counts, see [`traffic`](Self::traffic).
    pub fn interface(&self, name: &str) -> Interface {
        let mut interfaces = self.interfaces().interfaces.into_iter();
        let interface = interfaces.find(|interface| interface.name == name);
        interface.unwrap_or_else(|| panic!("no port {name}"))
    }

    /// Returns the traffic of the interface `name`, summed over the workers and the fast path.
    /// Unlike [`Port::total`], the sum excludes the kernel fallback.
    pub fn traffic(&self, name: &str) -> TrafficCounters {
        let interface = self.interface(name);
        let (workers, fast_path) = (interface.workers, interface.fast_path.forwarded);
        TrafficCounters {
            rx_packets: workers.rx_packets + fast_path.rx_packets,
            rx_bytes: workers.rx_bytes + fast_path.rx_bytes,
            tx_packets: workers.tx_packets + fast_path.tx_packets,
            tx_bytes: workers.tx_bytes + fast_path.tx_bytes,
        }
    }

    /// Waits until the agent has a route, and its first route is resolved.
    pub fn await_first_route(&self) {
        wait_for("the route to the other node", || {
            let routes = self.routes().routes;
            routes.first().map(|route| route.state) == Some(RouteState::Resolved)
        });
    }

    /// Waits until the packets in flight are processed, then asserts that the agent counted exactly
    /// one verdict for every packet. This check also runs when the `TestAgent` is dropped.
    pub fn assert_balanced(&self) {
        let entered = |interface: &Interface| interface.workers.rx_packets + interface.originated;
        let left = |interface: &Interface| {
            interface.workers.tx_packets + interface.punts + interface.drops
        };
        wait_for("received + originated = sent + punted + dropped", || {
            self.try_query("ports").is_none_or(|reply| {
                let Interfaces { interfaces } = from_json(&reply);
                interfaces.iter().map(entered).sum::<u64>()
                    == interfaces.iter().map(left).sum::<u64>()
            })
        });
    }

    /// Asserts that no worker has leaked a UMEM frame: each frame is either free or in a ring. Also
    /// asserts that every packet that one worker handed to another has arrived there.
    pub fn assert_no_frame_leaks(&self) {
        let has_all_frames = |it: &Worker| it.free_frames + it.ring_frames == it.frames;
        wait_for("all frames to be accounted for", || {
            let workers = self.status().workers;
            let handed_over: u64 = workers.iter().map(|worker| worker.handed_over).sum();
            let taken_over: u64 = workers.iter().map(|worker| worker.taken_over).sum();
            handed_over == taken_over && workers.iter().all(has_all_frames)
        });
    }

    /// Asserts that the workers neither dropped a packet nor punted one to the kernel. Packets that
    /// never reach a worker do not count, such as those that the kernel drops before the AF_XDP
    /// sockets, or a pod's multicast that an XDP program drops.
    pub fn assert_no_worker_drops(&self) {
        let mut rows = self.drops().drops;
        rows.retain(|row| matches!(row.verdict, DropVerdict::Dropped | DropVerdict::Punted));
        assert!(rows.is_empty(), "{rows:?}");
    }

    /// Returns the number of packets that the workers dropped for `reason`, over all interfaces.
    pub fn dropped(&self, reason: &str) -> u64 {
        let mut rows = self.drops().drops;
        rows.retain(|row| row.verdict == DropVerdict::Dropped && row.reason == reason);
        rows.iter().map(|row| row.packets).sum()
    }
}
