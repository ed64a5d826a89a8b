//! The kernel's nftables protocol (`linux/netfilter/nf_tables.h`): encodes the model as nfnetlink
//! batches, and reads replies and notifications.

mod batch;
mod expressions;
pub(crate) mod message;
pub(crate) mod monitor;
pub(crate) mod sets;
pub(crate) mod socket;

pub(crate) use self::batch::{
    Batch, CHAIN_HOOK, CHAIN_NAME, HOOK_NUMBER, RULE_CHAIN, RULE_EXPRESSIONS, RULE_USERDATA,
    TABLE_USERDATA,
};
