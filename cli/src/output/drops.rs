//! Renders `viaduct drops`.

use viaduct_api::drops::Drops;

use super::interfaces::pod_cell;
use super::table::{cell, table};

pub(crate) fn drops_text(reply: &Drops) -> String {
    if reply.drops.is_empty() {
        return "nothing was dropped\n".to_owned();
    }
    table(
        &reply.drops,
        &[
            ("NAME", |row| cell(&row.interface)),
            ("POD", |row| pod_cell(row.pod.as_deref(), &row.interface)),
            ("PACKETS", |row| cell(row.packets)),
            ("VERDICT", |row| cell(row.verdict)),
            ("REASON", |row| cell(&row.reason)),
            ("MEANING", |row| cell(&row.description)),
        ],
    )
}
