//! Reads and changes the set elements that only the kernel knows, such as those that rules add.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use nix::errno::Errno;

use crate::error::NftError;
use crate::model::TABLE;
use crate::netlink::Batch;
use crate::netlink::message::{INET, MessageType, TABLE_NAME};
use crate::netlink::sets::{
    ELEMENT_EXPIRATION, ELEMENT_KEY, ELEMENT_LIST, ELEMENTS_SET, WireElement,
};
use crate::netlink::socket::NftSocket;
use crate::query::blocking;

/// For each retry of a deletion, the lifetime below which an element is left to expire.
const EXPIRY_MARGINS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(4),
];
/// The most dumps that one search for stale elements takes.
const MAX_DUMPS: usize = 5;

/// Access to the sets of Viaduct's table. It shares the writer's socket, so its deletions do not
/// count as another program's changes.
#[derive(Clone)]
pub struct KernelSets(pub(crate) Result<NftSocket, NftError>);

impl KernelSets {
    /// Returns the keys of a set in the kernel's representation, or none if there is no such set.
    ///
    /// # Errors
    ///
    /// If the kernel cannot be queried.
    pub async fn keys(&self, set: &str) -> Result<BTreeSet<Vec<u8>>, NftError> {
        // A busy set has new elements in every dump, so two have to do.
        let found = self.search(set, &|_| true, 2).await?;
        Ok(found.into_keys().collect())
    }

    /// Returns the `wanted` keys of a set, each with its expiry.
    ///
    /// The kernel resumes a dump by position, so a garbage collection or a resize makes it skip
    /// elements, without an error. A dump that finds nothing new confirms the earlier ones.
    async fn search(
        &self,
        set: &str,
        wanted: &impl Fn(&[u8]) -> bool,
        max_dumps: usize,
    ) -> Result<BTreeMap<Vec<u8>, Option<Instant>>, NftError> {
        let mut all = BTreeMap::new();
        for dump in 0..max_dumps {
            let (found, known) = (self.expiries(set).await?, all.len());
            let is_empty = found.is_empty();
            all.extend(found.into_iter().filter(|(key, _)| wanted(key)));
            if is_empty || (dump > 0 && all.len() == known) {
                break;
            }
        }
        Ok(all)
    }

    /// Returns the keys in one dump of a set, each with the time at which it expires.
    async fn expiries(&self, set: &str) -> Result<BTreeMap<Vec<u8>, Option<Instant>>, NftError> {
        let set = set.to_owned();
        let found = blocking(self.0.clone()?, move |socket| {
            socket.dump(
                MessageType::GetElements,
                INET,
                |request| request.string(TABLE_NAME, TABLE).string(ELEMENTS_SET, &set),
                |message, found| {
                    let elements = message.attributes().list(ELEMENT_LIST);
                    found.extend(elements.filter_map(|it| {
                        let left = it.u64(ELEMENT_EXPIRATION).map(Duration::from_millis);
                        let expiry = left.and_then(|it| Instant::now().checked_add(it));
                        Some((it.value(ELEMENT_KEY)?.to_vec(), expiry))
                    }));
                },
            )
        });
        Ok(found.await??.into_iter().collect())
    }

    /// Adds `key` to a dynamic set, or restarts its timeout.
    ///
    /// # Errors
    ///
    /// If the kernel refuses.
    pub async fn renew(&self, set: &str, key: Vec<u8>, timeout: Duration) -> Result<(), NftError> {
        let set = set.to_owned();
        let renewed = blocking(self.0.clone()?, move |socket| {
            let element = [WireElement::expiring(&key, None, Some(timeout), timeout)];
            // Older kernels keep an existing element's timeout, and deleting a missing one fails.
            let mut batch = Batch::new(TABLE, &[])?;
            batch.restore_elements(&set, &element);
            batch.delete_keys(&set, std::slice::from_ref(&key));
            batch.restore_elements(&set, &element);
            socket.commit(batch)
        });
        renewed.await?
    }

    /// Deletes the elements of a dynamic set for whose keys `is_stale` returns true.
    ///
    /// # Errors
    ///
    /// If the kernel cannot be queried, or refuses, or if elements vanish during every attempt.
    pub async fn delete(
        &self,
        set: &str,
        is_stale: impl Fn(&[u8]) -> bool,
    ) -> Result<(), NftError> {
        let mut result = self.delete_lasting(set, &is_stale, Duration::ZERO).await;
        // An element that has just expired fails the whole transaction.
        for margin in EXPIRY_MARGINS {
            if !matches!(&result, Err(NftError::Rejected { errno, .. }) if *errno == Errno::ENOENT as i32)
            {
                break;
            }
            result = self.delete_lasting(set, &is_stale, margin).await;
            if result.is_ok() {
                // The others expire meanwhile, unless a packet renews them.
                tokio::time::sleep(margin).await;
                result = self.delete_lasting(set, &is_stale, Duration::ZERO).await;
            }
        }
        result
    }

    /// Deletes the stale elements that do not expire within `margin`.
    async fn delete_lasting(
        &self,
        set: &str,
        is_stale: &impl Fn(&[u8]) -> bool,
        margin: Duration,
    ) -> Result<(), NftError> {
        let mut stale = self.search(set, is_stale, MAX_DUMPS).await?;
        let soon = Instant::now() + margin;
        stale.retain(|_, expiry| expiry.is_none_or(|it| it > soon));
        self.delete_keys(set, stale.into_keys().collect()).await
    }

    async fn delete_keys(&self, set: &str, keys: Vec<Vec<u8>>) -> Result<(), NftError> {
        if keys.is_empty() {
            return Ok(());
        }
        let set = set.to_owned();
        let deleted = blocking(self.0.clone()?, move |socket| {
            let mut batch = Batch::new(TABLE, &[])?;
            batch.delete_keys(&set, &keys);
            socket.commit(batch)
        });
        deleted.await?
    }
}

#[cfg(test)]
mod tests;
