//! Finds and removes the kernel state that a stopped agent left in this network namespace. Before
//! anything is removed, a read-only step checks that the state belongs to this node and not to
//! another one.

use std::path::{Path, PathBuf};

use tracing::info;
use viaduct_netlink::{Kernel, KernelError};
use viaduct_nftables::query;

use crate::host_firewall::ForwardRule;
use crate::netns_id::NetnsId;
use crate::ruleset::unshaped;
use crate::server_interface::{self, remove_server_interface};
use crate::sysctls::store::{self, SysctlFileOrigin, SysctlStore};

/// An error that stops the cleanup of a node's kernel state.
#[derive(Debug, thiserror::Error)]
pub enum LeftoversError {
    /// The state in this network namespace belongs to another node.
    #[error(
        "the kernel fallback in this network namespace belongs to node {other}, not {node}: \
         nothing was removed; specify {other}, or run this in the network namespace where {node} \
         ran"
    )]
    OtherNode {
        /// The node to clean up.
        node: String,
        /// The node that owns the state.
        other: String,
    },
    /// The node's agent ran in another network namespace.
    #[error(
        "node {node} ran in another network namespace (according to {}): nothing was removed; run \
         this there (nsenter --net=/run/netns/NAME ...)",
        file.display()
    )]
    OtherNamespace {
        /// The node to clean up.
        node: String,
        /// The file of saved sysctl values, which records the network namespace in which the agent
        /// ran.
        file: PathBuf,
    },
    /// A netlink request failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The nftables table could not be removed.
    #[error("cannot remove the nftables table: {0}")]
    Firewall(String),
    /// The cleanup cannot tell which node owns Viaduct's nftables table. The owner's name could not
    /// be read, and no other state on the host identifies the owner.
    #[error("cannot read the nftables tables: {0}; nothing was removed")]
    Unread(String),
}

/// The kernel state that a node's stopped agent left in this network namespace.
#[derive(Debug)]
pub struct Leftovers {
    file: PathBuf,
    netns: NetnsId,
    origin: SysctlFileOrigin,
    /// Whether this node is known to own the addresses, routes and other kernel entries that are
    /// marked as Viaduct's. Ownership can be established from a network device, the nftables table
    /// or the file of saved sysctls.
    owns_entries: bool,
    has_table: bool,
}

impl Leftovers {
    /// Finds the kernel state that the agent of `node` left behind. `file` is the file in which
    /// that agent saved the original sysctl values. `netns` identifies the caller's network
    /// namespace.
    ///
    /// # Errors
    ///
    /// Fails if the state belongs to another node or network namespace, or if the kernel cannot be
    /// queried.
    pub async fn find(
        kernel: &Kernel,
        node: &str,
        file: &Path,
        netns: NetnsId,
    ) -> Result<Self, LeftoversError> {
        let origin = store::origin(file, &netns);
        Kernel::wait_for_owner_aliases().await;
        let (_, devices) = kernel.links().await?;
        let comment = query::table_comment().await;
        let table_owner = comment.as_ref().ok().and_then(Option::as_deref);
        let table_owner = table_owner.and_then(viaduct_nftables::owner);
        let served = server_interface::owner(kernel).await?;
        let owners = devices.iter().filter_map(|device| device.owner.as_deref());
        let owners = owners.chain(table_owner).chain(served.as_deref());
        let mut owners = owners.filter(|owner| !owner.is_empty());
        let owner = owners.next();
        if let Some(other) = owner.into_iter().chain(owners).find(|owner| *owner != node) {
            return Err(LeftoversError::OtherNode {
                node: node.to_owned(),
                other: other.to_owned(),
            });
        }
        if origin == SysctlFileOrigin::OtherNamespace {
            return Err(LeftoversError::OtherNamespace {
                node: node.to_owned(),
                file: file.to_owned(),
            });
        }
        // Routes and addresses carry no node name. They belong to the namespace's only agent, which
        // a device, the table or the file identifies.
        let blocks_pods = matches!(&comment, Ok(Some(it)) if it == unshaped::TABLE_COMMENT);
        let kernel = owner.is_some() || origin == SysctlFileOrigin::Here || blocks_pods;
        if let Some(error) = comment.as_ref().err().filter(|_| !kernel) {
            return Err(LeftoversError::Unread(error.to_string()));
        }
        Ok(Self {
            file: file.to_owned(),
            netns,
            origin,
            owns_entries: kernel,
            has_table: kernel && !matches!(comment, Ok(None)),
        })
    }

    /// Returns whether there is nothing to clean up.
    pub fn is_empty(&self) -> bool {
        !self.owns_entries && self.origin == SysctlFileOrigin::Missing
    }

    /// Removes the kernel state that a stopped agent left behind, and restores the original sysctl
    /// values. Returns the number of devices and kernel entries (such as routes) that were removed.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects a removal. Running the cleanup again resumes it.
    pub async fn remove(self, kernel: &Kernel) -> Result<usize, LeftoversError> {
        let mut removed = 0;
        if self.owns_entries {
            removed = super::sync_entries::remove_entries(kernel).await?;
            removed += usize::from(remove_server_interface(kernel).await?);
            ForwardRule::new().remove().await;
        }
        if self.has_table {
            let removed = query::delete_table().await;
            removed.map_err(|error| LeftoversError::Firewall(error.to_string()))?;
        }
        if self.origin == SysctlFileOrigin::EarlierBoot {
            info!("the saved sysctls are from an earlier boot");
        }
        SysctlStore::load(self.file, self.netns).restore();
        Ok(removed)
    }
}
