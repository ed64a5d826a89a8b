//! Renders the shared gossip keys for `viaduct key`.

use viaduct_api::keys::Keys;

use super::table::{cell, optional, table};

pub(crate) fn keys_text(reply: &Keys) -> String {
    table(
        &reply.keys,
        &[
            ("KEY", |key| cell(&key.id)),
            ("USED", |key| cell(key.used)),
            ("RECEIVED S AGO", |key| optional(key.last_received_s)),
        ],
    )
}
