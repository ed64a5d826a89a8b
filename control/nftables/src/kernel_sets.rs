//! Reads and changes the set elements that only the kernel knows, such as those that rules add.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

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
        Ok(self.lifetimes(set).await?.into_keys().collect())
    }

    /// Returns the keys of a set, each with the time until it expires.
    async fn lifetimes(&self, set: &str) -> Result<BTreeMap<Vec<u8>, Duration>, NftError> {
        let set = set.to_owned();
        let found = blocking(self.0.clone()?, move |socket| {
            socket.dump(
                MessageType::GetElements,
                INET,
                |request| request.string(TABLE_NAME, TABLE).string(ELEMENTS_SET, &set),
                |message, found| {
                    let elements = message.attributes().list(ELEMENT_LIST);
                    found.extend(elements.filter_map(|it| {
                        let left = it.u64(ELEMENT_EXPIRATION).unwrap_or(u64::MAX);
                        Some((it.value(ELEMENT_KEY)?.to_vec(), Duration::from_millis(left)))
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
    /// If the kernel cannot be queried, or refuses.
    pub async fn delete(
        &self,
        set: &str,
        is_stale: impl Fn(&[u8]) -> bool,
    ) -> Result<(), NftError> {
        let mut stale = self.keys(set).await?;
        stale.retain(|it| is_stale(it));
        let mut result = self.delete_keys(set, stale.iter().cloned().collect()).await;
        // An element that has just expired fails the whole transaction.
        for margin in EXPIRY_MARGINS {
            if !matches!(&result, Err(NftError::Rejected { errno, .. }) if *errno == Errno::ENOENT as i32)
            {
                break;
            }
            result = self.delete_lasting(set, &stale, margin).await;
            if result.is_ok() {
                // The others expire meanwhile, unless a packet renews them.
                tokio::time::sleep(margin).await;
                result = self.delete_lasting(set, &stale, Duration::ZERO).await;
            }
        }
        result
    }

    /// Deletes those of `keys` that still exist, and do not expire within `margin`.
    async fn delete_lasting(
        &self,
        set: &str,
        keys: &BTreeSet<Vec<u8>>,
        margin: Duration,
    ) -> Result<(), NftError> {
        let mut lasting = self.lifetimes(set).await?;
        lasting.retain(|key, left| *left >= margin && keys.contains(key));
        self.delete_keys(set, lasting.into_keys().collect()).await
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
