//! One-off requests to the kernel's nftables. Each opens a socket in the calling thread's network
//! namespace, and waits for the kernel on a blocking thread.

use std::io;
use std::net::IpAddr;

use nix::errno::Errno;

use crate::error::NftError;
use crate::model::diff::{self, Change};
use crate::model::{TABLE, Table, Verdict};
use crate::netlink::message::{Attributes, INET, MessageType, TABLE_NAME};
use crate::netlink::sets::{ELEMENT_DATA, ELEMENT_KEY, ELEMENT_LIST, ELEMENTS_SET, parse_dynamic};
use crate::netlink::socket::NftSocket;
use crate::netlink::{Batch, RULE_CHAIN, RULE_EXPRESSIONS, RULE_USERDATA, TABLE_USERDATA};

/// A rule of Viaduct's table, as the kernel has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstalledRule {
    /// The name of the rule's chain.
    pub chain: String,
    /// The rule's comment, if it has one.
    pub comment: Option<String>,
    /// The number of packets that the rule has counted, or `None` if it has no counter.
    pub packets: Option<u64>,
    /// The rule's verdict, or `None` if it has none or takes it from a map.
    pub verdict: Option<Verdict>,
}

pub(crate) async fn blocking<T: Send + 'static>(
    socket: NftSocket,
    request: impl FnOnce(&NftSocket) -> T + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(move || request(&socket)).await;
    done.map_err(io::Error::other)
}

/// Runs a dump. On a kernel without nftables, its result is empty.
async fn read<T: Send + 'static>(
    dump: impl FnOnce(&NftSocket) -> io::Result<Vec<T>> + Send + 'static,
) -> Result<Vec<T>, NftError> {
    let found = async { blocking(NftSocket::open()?, dump).await? }.await;
    let errno = found.as_ref().err().and_then(io::Error::raw_os_error);
    match errno.map(Errno::from_raw) {
        // The first comes from a kernel without nfnetlink, and the second from one without the
        // subsystem (`nfnetlink_rcv_msg`).
        Some(Errno::EPROTONOSUPPORT | Errno::EINVAL) => Ok(Vec::new()),
        _ => Ok(found?),
    }
}

/// Returns the comment of Viaduct's table, which is empty if it has none. Returns `None` if there
/// is no such table.
///
/// # Errors
///
/// If the kernel cannot be queried.
pub async fn table_comment() -> Result<Option<String>, NftError> {
    let found = read(|socket| {
        socket.dump(
            MessageType::GetTable,
            INET,
            |it| it,
            |table, found| {
                if table.is_about_our_table() {
                    found.push(table.attributes().comment(TABLE_USERDATA));
                }
            },
        )
    });
    Ok(found.await?.pop().map(Option::unwrap_or_default))
}

/// Deletes Viaduct's table. Succeeds if it does not exist.
///
/// # Errors
///
/// If the kernel refuses.
pub async fn delete_table() -> Result<(), NftError> {
    let delete = |socket: &NftSocket| socket.commit(Batch::new(TABLE, &[Change::DeleteTable])?);
    blocking(NftSocket::open()?, delete).await?
}

/// Replaces Viaduct's table with `table`, in one transaction.
///
/// # Errors
///
/// If the kernel refuses.
pub async fn replace_table(table: Table) -> Result<(), NftError> {
    let write = move |socket: &NftSocket| socket.commit(Batch::new(TABLE, &diff::rewrite(&table))?);
    blocking(NftSocket::open()?, write).await?
}

/// Returns whether the kernel lacks a feature that `table` uses. Nothing is installed. If the test
/// fails for any other reason, the result is `false`.
pub async fn is_unsupported(table: Table) -> bool {
    let check = move |socket: &NftSocket| {
        let name = format!("{TABLE}_probe");
        socket.send_batch(&Batch::new(&name, &diff::rewrite(&table))?)
    };
    let checked = async { blocking(NftSocket::open()?, check).await }.await;
    // `ENOENT` means an unknown type of expression.
    let unsupported = [Errno::EOPNOTSUPP as i32, Errno::ENOENT as i32];
    matches!(checked, Ok(Err(NftError::Rejected { errno, .. })) if unsupported.contains(&errno))
}

/// Returns whether any table has a flowtable.
///
/// # Errors
///
/// If the kernel cannot be queried.
pub async fn has_flowtable() -> Result<bool, NftError> {
    let kind = MessageType::GetFlowtable;
    let found = read(move |socket| socket.dump(kind, 0, |it| it, |_, found| found.push(())));
    Ok(!found.await?.is_empty())
}

/// Returns all rules of Viaduct's table, or none if there is no table.
///
/// # Errors
///
/// If the kernel cannot be queried.
pub async fn installed_rules() -> Result<Vec<InstalledRule>, NftError> {
    read(|socket| {
        socket.dump(
            MessageType::GetRule,
            INET,
            |request| request.string(TABLE_NAME, TABLE),
            |rule, found| found.extend(parse_rule(rule.attributes())),
        )
    })
    .await
}

/// The use and capacity of a set that rules fill.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetUsage {
    /// The set's name.
    pub name: String,
    /// The number of elements.
    pub entries: usize,
    /// The maximum number of elements.
    pub capacity: usize,
}

/// Returns the usage of the dynamic sets of Viaduct's table whose names are `wanted`.
///
/// # Errors
///
/// If the kernel cannot be queried.
pub async fn dynamic_sets(wanted: fn(&str) -> bool) -> Result<Vec<SetUsage>, NftError> {
    read(move |socket| {
        let sets = socket.dump(
            MessageType::GetSet,
            INET,
            |request| request.string(TABLE_NAME, TABLE),
            |set, found| found.extend(parse_dynamic(set.attributes())),
        )?;
        let mut all = Vec::new();
        for (name, capacity, count) in sets.into_iter().filter(|it| wanted(&it.0)) {
            let entries = match count {
                Some(count) => count as usize,
                None => count_elements(socket, &name)?,
            };
            all.push(SetUsage {
                name,
                entries,
                capacity: capacity as usize,
            });
        }
        Ok(all)
    })
    .await
}

fn count_elements(socket: &NftSocket, set: &str) -> io::Result<usize> {
    let counts = socket.dump(
        MessageType::GetElements,
        INET,
        |request| request.string(TABLE_NAME, TABLE).string(ELEMENTS_SET, set),
        |list, found| found.push(list.attributes().list(ELEMENT_LIST).count()),
    );
    Ok(counts?.into_iter().sum())
}

fn parse_rule(rule: Attributes<'_>) -> Option<InstalledRule> {
    // `NFTA_EXPR_*`, `NFTA_COUNTER_PACKETS` and `NFTA_IMMEDIATE_DATA`.
    let (name, data, packets, immediate_data) = (1, 2, 2, 2);
    let expressions = |wanted: &'static str| {
        let all = rule.list(RULE_EXPRESSIONS);
        all.filter(move |it| it.string(name).as_deref() == Some(wanted))
            .filter_map(move |it| it.nested(data))
    };
    Some(InstalledRule {
        chain: rule.string(RULE_CHAIN)?,
        comment: rule.comment(RULE_USERDATA),
        packets: expressions("counter").find_map(|it| it.u64(packets)),
        verdict: expressions("immediate").find_map(|it| it.verdict(immediate_data)),
    })
}

/// Returns the elements of a verdict map of Viaduct's table whose keys are IPs, or none if there is
/// no such map.
///
/// # Errors
///
/// If the kernel cannot be queried.
pub async fn address_verdicts(map: &str) -> Result<Vec<(IpAddr, Verdict)>, NftError> {
    let map = map.to_owned();
    let parse = |element: Attributes<'_>| {
        let key = element.value(ELEMENT_KEY)?;
        let v4 = <[u8; 4]>::try_from(key).map(IpAddr::from);
        let address = v4.or_else(|_| <[u8; 16]>::try_from(key).map(IpAddr::from));
        Some((address.ok()?, element.verdict(ELEMENT_DATA)?))
    };
    read(move |socket| {
        socket.dump(
            MessageType::GetElements,
            INET,
            |request| request.string(TABLE_NAME, TABLE).string(ELEMENTS_SET, &map),
            |list, found| found.extend(list.attributes().list(ELEMENT_LIST).filter_map(parse)),
        )
    })
    .await
}
