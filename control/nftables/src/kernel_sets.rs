//! Reads and changes the set elements that only the kernel knows, such as those that rules add.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::errno::Errno;

use crate::error::NftError;
use crate::model::TABLE;
use crate::netlink::Batch;
use crate::netlink::message::{INET, MessageType, TABLE_NAME};
use crate::netlink::sets::{ELEMENT_KEY, ELEMENT_LIST, ELEMENTS_SET, WireElement};
use crate::netlink::socket::NftSocket;
use crate::query::blocking;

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
        let set = set.to_owned();
        let found = blocking(self.0.clone()?, move |socket| {
            socket.dump(
                MessageType::GetElements,
                INET,
                |request| request.string(TABLE_NAME, TABLE).string(ELEMENTS_SET, &set),
                |message, found| {
                    let elements = message.attributes().list(ELEMENT_LIST);
                    found.extend(elements.filter_map(|it| Some(it.value(ELEMENT_KEY)?.to_vec())));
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
        let keys = self.keys(set).await?;
        let stale: Vec<_> = keys.into_iter().filter(|it| is_stale(it)).collect();
        if stale.is_empty() {
            return Ok(());
        }
        let set = set.to_owned();
        blocking(self.0.clone()?, move |it| delete_keys(it, &set, &stale)).await?
    }
}

/// An element that has just expired fails the whole transaction, which is then split in two.
fn delete_keys(socket: &NftSocket, set: &str, keys: &[Vec<u8>]) -> Result<(), NftError> {
    let mut batch = Batch::new(TABLE, &[])?;
    batch.delete_keys(set, keys);
    match socket.commit(batch) {
        Err(NftError::Rejected { errno, .. }) if errno == Errno::ENOENT as i32 => {
            if keys.len() == 1 {
                return Ok(());
            }
            (keys.chunks(keys.len().div_ceil(2))).try_for_each(|it| delete_keys(socket, set, it))
        }
        result => result,
    }
}
