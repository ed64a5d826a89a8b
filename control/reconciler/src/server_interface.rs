//! Manages the `viaduct-dns` interface, which holds the addresses at which the node serves DNS to
//! its pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use viaduct_netlink::{InterfaceAddress, Kernel, KernelError, LinkInfo};

const NAME: &str = "viaduct-dns";

/// An error from setting up the `viaduct-dns` interface.
#[derive(Debug, thiserror::Error)]
pub enum ServerInterfaceError {
    /// A requested address is already assigned to another interface.
    #[error(
        "{address} is already on interface {interface}, which Viaduct did not create: remove it \
         there (a node-local DNS cache uses it), or set dns.listen"
    )]
    AddressTaken {
        /// The requested address.
        address: IpAddr,
        /// The interface that has the address.
        interface: String,
    },
    /// An interface with this name exists, but Viaduct did not create it for this node.
    #[error("interface {NAME} exists, but Viaduct did not create it for this node: remove it")]
    NameTaken,
    /// A netlink request failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
}

/// Ensures that the `viaduct-dns` interface exists, is up and has exactly `addresses`. Returns
/// whether anything changed.
///
/// # Errors
///
/// Fails without changing anything if an address or the name is already taken. After a netlink
/// error, another call resumes the setup.
pub async fn ensure_server_interface(
    kernel: &Kernel,
    node: &str,
    addresses: &[IpAddr],
) -> Result<bool, ServerInterfaceError> {
    let found = kernel.bridges().await?;
    let found = found.into_iter().find(|it| it.link.name == NAME);
    if found
        .as_ref()
        .is_some_and(|it| it.owner.as_deref() != Some(node))
    {
        return Err(ServerInterfaceError::NameTaken);
    }
    let mut own = found.map(|it| it.link);
    let index = own.as_ref().map(|it| it.index);
    let assigned = kernel.all_addresses().await?;
    let (here, elsewhere): (Vec<InterfaceAddress>, Vec<_>) = assigned
        .into_iter()
        .partition(|it| Some(it.interface) == index);
    if let Some(taken) = elsewhere
        .iter()
        .find(|it| addresses.contains(&it.address.addr()))
    {
        let link = kernel
            .link_by_index(taken.interface, "the interface that has the DNS address")
            .await?;
        return Err(ServerInterfaceError::AddressTaken {
            address: taken.address.addr(),
            interface: link.map_or_else(|| taken.interface.to_string(), |it| it.name),
        });
    }
    let here: BTreeSet<IpAddr> = here.iter().map(|it| it.address.addr()).collect();
    // Extra addresses come from an earlier configuration, so recreate the interface.
    if let Some(old) = own.take_if(|_| here.iter().any(|it| !addresses.contains(it))) {
        kernel.remove_link(&old).await?;
    }
    let created = own.is_none();
    let link = match own {
        Some(link) => link,
        None => create_interface(kernel, node).await?,
    };
    let missing: Vec<_> = addresses
        .iter()
        .filter(|it| created || !here.contains(it))
        .collect();
    for address in &missing {
        kernel.add_global_address(&link, **address).await?;
    }
    if !link.up {
        kernel.bring_up(&link).await?;
    }
    Ok(created || !link.up || !missing.is_empty())
}

async fn create_interface(kernel: &Kernel, node: &str) -> Result<LinkInfo, ServerInterfaceError> {
    let link = match kernel.add_bridge(NAME, node).await {
        Err(error) if error.exists() => return Err(ServerInterfaceError::NameTaken),
        made => made?,
    };
    // Disable the automatic link-local address.
    let _ = viaduct_mounts::sysctl::write(&format!("ipv6/conf/{NAME}/addr_gen_mode"), "1");
    Ok(link)
}

/// Returns the node name that the `viaduct-dns` interface is tagged with, if that interface exists
/// and Viaduct created it.
pub(crate) async fn owner(kernel: &Kernel) -> Result<Option<String>, KernelError> {
    let mut found = kernel.bridges().await?.into_iter();
    let found = found.find(|it| it.link.name == NAME);
    Ok(found.and_then(|it| it.owner))
}

/// Removes the `viaduct-dns` interface if Viaduct created it. Returns whether it was removed.
///
/// # Errors
///
/// Fails if a netlink request fails.
pub async fn remove_server_interface(kernel: &Kernel) -> Result<bool, KernelError> {
    let mut found = kernel.bridges().await?.into_iter();
    match found.find(|it| it.link.name == NAME && it.owner.is_some()) {
        Some(found) => kernel.remove_link(&found.link).await.map(|()| true),
        None => Ok(false),
    }
}
