//! The metrics of the bounded tables.

use crate::exposition::Metrics;
use crate::table_usage::TableUsage;

pub(super) fn usage(all: &mut Metrics, tables: &[TableUsage]) {
    let family = all.gauge("viaduct_table_entries", "Entries of a bounded table.");
    for it in tables {
        family.set([("table", &it.name)], it.entries);
    }
    let family = all.gauge("viaduct_table_capacity", "Entries that the table can hold.");
    for it in tables {
        family.set([("table", &it.name)], it.capacity);
    }
    let family = all.gauge(
        "viaduct_table_full",
        "Whether the table, or a client's share of it, is full. Caches have no series.",
    );
    for it in tables {
        if let Some(is_full) = it.is_full {
            family.set([("table", &it.name)], is_full);
        }
    }
    let family = all.gauge(
        "viaduct_table_top_client_entries",
        "Entries of the pod or IP that has the most in a full table.",
    );
    for it in tables {
        if let Some((client, entries)) = &it.heaviest {
            family.set([("client", client), ("table", &it.name)], *entries);
        }
    }
}
