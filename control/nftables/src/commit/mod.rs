//! The thread that diffs tables and commits the transactions, so that neither blocks the caller.

mod live;

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use rustix::thread::{MembarrierCommand, membarrier};
use tracing::{info, warn};

pub use self::live::LiveSets;
use crate::error::NftError;
use crate::model::diff::{self, Change, Transaction};
use crate::model::{Set, SetData, TABLE, Table, size_of_fields};
use crate::netlink::Batch;
use crate::netlink::message::{INET, MessageType, TABLE_NAME};
use crate::netlink::sets::{
    ELEMENT_DATA, ELEMENT_EXPIRATION, ELEMENT_KEY, ELEMENT_LIST, ELEMENT_TIMEOUT, ELEMENTS_SET,
    WireElement,
};
use crate::netlink::socket::NftSocket;

/// How long dropping a [`Committer`] waits for the write in progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that packets in flight get to finish, where the kernel cannot wait for them.
const GRACE_PERIOD: Duration = Duration::from_millis(10);

/// How a table was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Written {
    /// Only the difference was applied.
    InPlace,
    /// The whole table was replaced.
    Rewritten,
}

/// A request to turn the installed table, which is `None` if unknown, into the desired one.
type Job = (Option<Table>, Table);

/// The handle of the thread that writes the table.
pub(crate) struct Committer {
    /// The thread ends when it receives `None`.
    jobs: mpsc::Sender<Option<Job>>,
    /// Disconnects when the thread has ended.
    ended: std::sync::Mutex<mpsc::Receiver<()>>,
}

impl Committer {
    /// Starts the thread, which calls `done` with the result of each write.
    pub(crate) fn spawn(
        socket: NftSocket,
        live: LiveSets,
        done: impl Fn(Result<Written, NftError>) + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Option<Job>>();
        let (running, ended) = mpsc::channel();
        let thread = std::thread::Builder::new().name("nftables".to_owned());
        thread.spawn(move || {
            let _running = running;
            while let Ok(Some((installed, desired))) = queue.recv() {
                done(write(&socket, &live, installed.as_ref(), &desired));
            }
        })?;
        let ended = ended.into();
        Ok(Self { jobs, ended })
    }

    /// Queues a write.
    pub(crate) fn start(&self, installed: Option<Table>, desired: Table) -> Result<(), NftError> {
        let sent = self.jobs.send(Some((installed, desired)));
        sent.map_err(|_| NftError::Netlink("the thread that writes the table has ended".to_owned()))
    }
}

impl Drop for Committer {
    /// Waits for the write in progress, which could otherwise take effect after the caller has
    /// cleaned up.
    fn drop(&mut self) {
        let _ = self.jobs.send(None);
        if let Ok(ended) = self.ended.get_mut() {
            let _ = ended.recv_timeout(STOP_TIMEOUT);
        }
    }
}

/// Turns the `installed` table into the `desired` one, in place if possible.
pub(crate) fn write(
    socket: &NftSocket,
    live: &LiveSets,
    installed: Option<&Table>,
    desired: &Table,
) -> Result<Written, NftError> {
    if let Some(transactions) = installed.and_then(|it| diff::update(it, desired)) {
        match commit_in_order(socket, &transactions) {
            Ok(()) => return Ok(Written::InPlace),
            // Another program may have deleted the table or a part of it.
            Err(error) => info!(%error, "cannot update the nftables table in place"),
        }
    }
    live.include_in(socket, desired, |whole| rewrite(socket, whole))?;
    Ok(Written::Rewritten)
}

fn rewrite(socket: &NftSocket, desired: &Table) -> Result<(), NftError> {
    let rewrite = diff::rewrite(desired);
    let mut batch = Batch::new(TABLE, &rewrite)?;
    let own_size = batch.as_bytes().len();
    for (name, set) in &desired.sets {
        if let Some(size) = set.dynamic_size
            && let Err(error) = carry_over(socket, name, set, size, &mut batch)
        {
            warn!(%error, set = %name, "cannot keep the elements of a dynamic nftables set");
        }
    }
    let carries_elements = batch.as_bytes().len() > own_size;
    if let Err(error) = socket.commit(batch) {
        if !carries_elements {
            return Err(error);
        }
        // The rules matter more than the elements, which may have caused the failure.
        socket.commit(Batch::new(TABLE, &rewrite)?)?;
        warn!(%error, "cannot keep the elements of the dynamic nftables sets");
    }
    Ok(())
}

/// Commits the transactions of one update.
///
/// The kernel keeps only two generations of each chain, so a packet that is in flight across two
/// commits can find a new or a deleted chain empty. Transactions that activate or delete chains
/// therefore wait until all earlier packets are done.
fn commit_in_order(socket: &NftSocket, transactions: &[Transaction<'_>]) -> Result<(), NftError> {
    for (index, changes) in transactions.iter().enumerate() {
        let batch = Batch::new(TABLE, changes)?;
        let replaces_rules = (changes.iter()).any(|it| matches!(it, Change::DeleteRules(_)));
        // This barrier is an RCU grace period. Kernels with `nohz_full` CPUs refuse it.
        if (index > 0 || replaces_rules) && membarrier(MembarrierCommand::Global).is_err() {
            std::thread::sleep(GRACE_PERIOD);
        }
        socket.commit(batch)?;
    }
    Ok(())
}

/// Copies the elements that rules have added to the kernel's set `name` into `batch`, with their
/// remaining time. Session affinity thereby survives a rewrite, and so a restart of the agent.
fn carry_over<'a>(
    socket: &NftSocket,
    name: &'a str,
    set: &Set,
    size: u32,
    batch: &mut Batch<'a>,
) -> io::Result<()> {
    let found = socket.dump(
        MessageType::GetElements,
        INET,
        |request| request.string(TABLE_NAME, TABLE).string(ELEMENTS_SET, name),
        |message, found| {
            let elements = message.attributes().list(ELEMENT_LIST);
            found.extend(elements.filter_map(|it| {
                let value = it.value(ELEMENT_DATA).map(<[u8]>::to_vec);
                let timeout = it.u64(ELEMENT_TIMEOUT).map(Duration::from_millis);
                let left = Duration::from_millis(it.u64(ELEMENT_EXPIRATION)?);
                Some((it.value(ELEMENT_KEY)?.to_vec(), (value, timeout, left)))
            }));
        },
    )?;
    // A dump can repeat an element while the set grows.
    let mut found: BTreeMap<_, _> = found.into_iter().collect();
    for own in &set.elements {
        found.remove(own.key_range().0);
    }
    let value_size = match &set.data {
        SetData::Fields(fields) => Some(size_of_fields(fields)),
        _ => None,
    };
    // The kernel's set may have had another declaration, and one misfit would fail the rewrite.
    let fitting = found.iter().filter_map(|(key, (value, timeout, left))| {
        let left = (*left).min(timeout.or(set.timeout)?);
        let sizes = (key.len(), value.as_ref().map(Vec::len));
        (sizes == (size_of_fields(&set.key), value_size) && !left.is_zero())
            .then(|| WireElement::expiring(key, value.as_deref(), *timeout, left))
    });
    let room = (size as usize).saturating_sub(set.elements.len());
    batch.restore_elements(name, &fitting.take(room).collect::<Vec<_>>());
    Ok(())
}

#[cfg(test)]
mod tests;
