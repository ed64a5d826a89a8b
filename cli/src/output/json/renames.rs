//! The table of differences between `--json` and `-o json`.
//!
//! Drop reasons keep their names, because they are also metric labels and values of `--reason`.

use self::Rename::{Field, Include, Variant, Within};

/// One change to a JSON object. Later changes refer to a renamed field by its new name.
pub(crate) enum Rename {
    /// The old and the new name of a field.
    Field(&'static str, &'static str),
    /// A field that holds an enum, and the old and the new name of one value.
    Variant(&'static str, &'static str, &'static str),
    /// A field, and the changes to the object or objects in it.
    Within(&'static str, Renames),
    /// Changes that several kinds of object share.
    Include(Renames),
}

pub(crate) type Renames = &'static [Rename];

/// Returns the renames for the output of a subcommand, such as `key list`.
pub(super) fn of_command(command: &str) -> Renames {
    let command = format!("{command} ").replace("pod list ", "interfaces ");
    let entry = COMMANDS
        .iter()
        .find(|it| command.starts_with(&format!("{} ", it.0)));
    entry.map_or(&[], |it| it.1)
}

/// The renames of each command and its subcommands.
pub(crate) const COMMANDS: &[(&str, Renames)] = &[
    ("check", CHECK),
    ("status", STATUS),
    ("doctor", DOCTOR),
    ("top", TOP),
    ("interfaces", INTERFACES),
    ("routes", ROUTES),
    ("services", &[Within("services", FRONTEND)]),
    ("ingress routes", &[Field("source", "source_problems")]),
    ("explain", EXPLAIN),
    ("flows", FLOWS),
    ("trace", PACKET),
    ("policy check", POLICY_CHECK),
    ("drops", &[Within("drops", DROP)]),
    ("peers", PEERS),
    ("key", KEYS),
    ("pktgen", PKTGEN),
    ("kubectl status", CLUSTER_STATUS),
    ("kubectl peers", CLUSTER_PEERS),
    ("kubectl flows", &[Include(CLUSTER), Within("flows", FLOW)]),
    ("kubectl drops", &[Include(CLUSTER), Within("drops", DROP)]),
    ("kubectl doctor", CLUSTER_DOCTOR),
    ("kubectl explain", CLUSTER_EXPLAIN),
    ("kubectl connectivity", CONNECTIVITY),
];

const FIX: Renames = &[Field("mend", "fix")];

const CHECK: Renames = &[Field("good", "ok"), Field("about", "summary")];

const STATUS: Renames = &[
    Field("carried", "fast_path_packets"),
    Field("not_used", "rejected"),
    Field("ports", "pods"),
    Field("slow_path", "kernel_fallback"),
    Field("bad_peers", "unhealthy_peers"),
    Field("xdp", "ebpf"),
    Within(
        "ebpf",
        &[
            Field("closed", "fail_closed"),
            Field("no_slow_path", "no_kernel_fallback"),
        ],
    ),
    Within("problems", FIX),
    Within("recent", &[Field("hooks", "fast_path")]),
    Within("workers", WORKER),
    Within("dns", DNS),
    Within("load_balancer", &[Field("answers_for", "announced")]),
];

const WORKER: Renames = &[
    Field("processor", "cpu"),
    Field("turns", "iterations"),
    Field("packets_per_turn", "packets_per_iteration"),
    Field("waits", "sleeps"),
    Field("staged", "cache_misses"),
    Field("icmp_errors_withheld", "icmp_errors_suppressed"),
    Include(WORKER_STATE),
];

const WORKER_STATE: Renames = &[
    Variant("state", "silent", "unresponsive"),
    Variant("state", "ended", "exited"),
];

const DNS: Renames = &[
    Field("questions", "queries"),
    Within(
        "queries",
        &[
            Field("stranger", "external-client"),
            Field("silent-client", "idle-client"),
            Field("too-many-questions", "too-many-queries"),
        ],
    ),
];

const TOP: Renames = &[
    Field("bad_peers", "unhealthy_peers"),
    Within("workers", WORKER_STATE),
    Within(
        "drops",
        &[
            Field("meaning", "description"),
            Field("most_at", "top_interface"),
        ],
    ),
];

const INTERFACES: Renames = &[
    Field("ports", "interfaces"),
    Within(
        "interfaces",
        &[
            Include(FIX),
            Field("kernel", "sockets"),
            Field("hooks", "fast_path"),
            Within("fast_path", &[Field("refused", "over_quota")]),
        ],
    ),
];

const ROUTE: Renames = &[
    Include(FIX),
    Field("mtu_by", "mtu_source"),
    Field("known_for_s", "age_s"),
];

const REJECTION: Renames = &[Include(FIX), Field("what", "entry"), Field("why", "reason")];

const ROUTES: Renames = &[
    Field("own", "local"),
    Field("not_used", "rejected"),
    Within("rejected", REJECTION),
    Within("routes", ROUTE),
];

const FRONTEND: Renames = &[
    Field("at", "address"),
    Field("backends_outside", "external_backends"),
    Field("unanswered", "no_backend"),
    Field("clients", "source_ranges"),
];

const PEERS: Renames = &[
    Field("refused", "rejected_datagrams"),
    Field("records_refused", "rejected_records"),
    Field("meanings", "descriptions"),
    Field("unused", "rejected"),
    Within("rejected", REJECTION),
    Within("problems", FIX),
    Within(
        "peers",
        &[
            Include(FIX),
            Field("known_for_s", "age_s"),
            Variant("state", "answers", "alive"),
            Variant("state", "silent", "unresponsive"),
        ],
    ),
    Within(
        "configured",
        &[
            Field("heard_s", "last_received_s"),
            Field("asked_for_s", "probed_for_s"),
        ],
    ),
];

const DROP: Renames = &[
    Field("port", "interface"),
    Field("meaning", "description"),
    Field("fate", "verdict"),
    Variant("verdict", "hook", "ebpf"),
];

const FLOW_END: Renames = &[Field("name", "interface"), Field("forged", "spoofed")];

const DATAPATH: Renames = &[
    Field("tier", "datapath"),
    Variant("datapath", "hooks", "fast_path"),
];

const PACKET: Renames = &[
    Include(DATAPATH),
    Variant("verdict", "carried", "forwarded"),
    Variant("verdict", "refused", "denied"),
    Within("from", FLOW_END),
    Within("to", FLOW_END),
];

const FLOW: Renames = &[
    Include(PACKET),
    Field("answer_packets", "reply_packets"),
    Field("answer_bytes", "reply_bytes"),
    Field("began_ms", "first_ms"),
];

const FLOWS: Renames = &[
    Field("reading", "poll_number"),
    Field("forgotten", "evicted"),
    Field("watching", "subscribers"),
    Within("flows", FLOW),
];

const PATH: Renames = &[
    Include(FIX),
    Field("hooks", "fast_path"),
    Variant("lost", "answers", "replies"),
    Variant("state", "checksum", "bad_checksum_offload"),
    Variant("state", "short", "mtu_too_small"),
    Variant("state", "tier", "datapath_failed"),
    Variant("state", "tunnel", "tunnel_blocked"),
    Variant("state", "silent", "unreachable"),
    Variant("state", "unasked", "probe_failed"),
];

const HEALTH: Renames = &[
    Field("well", "healthy"),
    Field("without_way", "unresolved_routes"),
];

const DOCTOR: Renames = &[
    Include(HEALTH),
    Field("known", "known_paths"),
    Field("tried_as", "source_pod"),
    Field("untried", "skip_reason"),
    Field("nodes", "paths"),
    Within("paths", PATH),
    Within("problems", FIX),
];

const EXPLAIN: Renames = &[
    Include(DATAPATH),
    Variant("datapath", "worker", "workers"),
    Field("why", "datapath_reason"),
    Field("refused_by", "denied_by"),
    Field("answer", "icmp_error"),
    Variant("verdict", "refused", "rejected"),
    Within("from", &[Field("port", "interface")]),
    Within("to", &[Field("port", "interface")]),
    Within("route", ROUTE),
    Within(
        "service",
        &[
            Field("at", "frontend"),
            Field("translated_by", "mechanism"),
            Field("why", "dnat_reason"),
        ],
    ),
];

const POLICY_CHECK: Renames = &[
    Field("talks", "evaluated"),
    Field("refused", "denied"),
    Within("differences", &[Field("refused", "denied")]),
];

const KEYS: Renames = &[Within("keys", &[Field("heard_s", "last_received_s")])];

const RATE: Renames = &[Field("least", "min"), Field("most", "max")];

const PKTGEN: Renames = &[
    Field("wanted_per_s", "target_per_s"),
    Within("ndr", RATE),
    Within("pdr", RATE),
];

const CLUSTER: Renames = &[
    Field("well", "healthy"),
    Field("unanswered", "unresponsive"),
];

const CLUSTER_STATUS: Renames = &[Include(CLUSTER), Within("problems", FIX)];

const CLUSTER_PEERS: Renames = &[
    Include(CLUSTER),
    Within(
        "nodes",
        &[Field("sees", "reaches"), Field("seen_by", "reached_by")],
    ),
    Field("unseen", "unreachable"),
    Within(
        "unreachable",
        &[
            Field("seen_by", "reached_by"),
            Field("not_seen_by", "not_reached_by"),
            Field("who", "observers"),
            Within("observers", &[Field("why", "reason")]),
        ],
    ),
];

const CLUSTER_DOCTOR: Renames = &[
    Include(CLUSTER_STATUS),
    Field("good_ways", "working_paths"),
    Field("bad_ways", "failed_paths"),
    Within("failed_paths", PATH),
    Within("nodes", HEALTH),
];

const CLUSTER_EXPLAIN: Renames = &[
    Within("sent", EXPLAIN),
    Within("arrives", &[Within("explained", EXPLAIN)]),
];

const CONNECTIVITY: Renames = &[
    Include(CLUSTER),
    Within(
        "checks",
        &[
            Field("what", "description"),
            Field("asked", "attempted"),
            Field("means", "likely_cause"),
        ],
    ),
];
