//! The rtnetlink socket: requests, dumps and their timeout.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use rtnetlink::packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::{Handle, new_connection_with_strict_check};
use tokio::task::AbortHandle;

use crate::KernelError;

/// The timeout for a netlink reply.
///
/// The kernel replies within the system call, so a missing reply was lost or unparsable. But the
/// call waits for the global RTNL lock, which a busy node holds for seconds while it removes
/// interfaces.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of times that a dump is attempted when concurrent changes keep interrupting
/// it (`NLM_F_DUMP_INTR`).
const DUMP_ATTEMPTS: usize = 4;

/// An rtnetlink client for the network namespace in which it was opened. Clones share the socket.
#[derive(Clone, Debug)]
pub struct Kernel {
    handle: Handle,
    _connection: Arc<AbortOnDrop>,
}

impl Kernel {
    /// Opens a netlink socket in the thread's network namespace.
    ///
    /// Must be called within a tokio runtime that has I/O and time enabled. A task on that runtime
    /// drives the socket until the last clone is dropped.
    ///
    /// # Errors
    ///
    /// [`KernelError::Socket`] if the socket cannot be opened.
    pub fn open() -> Result<Self, KernelError> {
        let (connection, handle, _) =
            new_connection_with_strict_check().map_err(KernelError::Socket)?;
        let task = tokio::spawn(connection);
        Ok(Self {
            handle,
            _connection: Arc::new(AbortOnDrop(task.abort_handle())),
        })
    }

    /// Sends a request and collects all replies. `what` describes the operation for error messages.
    pub(crate) async fn request(
        &self,
        what: &str,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<Vec<RouteNetlinkMessage>, KernelError> {
        self.exchange(what, message, flags)
            .await
            .map(|(all, _)| all)
    }

    /// Sends a dump request. Retries if a concurrent change interrupts the dump, because entries
    /// may then be missing (Linux `Documentation/userspace-api/netlink/intro.rst`).
    pub(crate) async fn dump(
        &self,
        what: &str,
        message: RouteNetlinkMessage,
    ) -> Result<Vec<RouteNetlinkMessage>, KernelError> {
        for _ in 1..DUMP_ATTEMPTS {
            let (all, consistent) = self.exchange(what, message.clone(), NLM_F_DUMP).await?;
            if consistent {
                return Ok(all);
            }
        }
        self.request(what, message, NLM_F_DUMP).await
    }

    async fn exchange(
        &self,
        what: &str,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(Vec<RouteNetlinkMessage>, bool), KernelError> {
        let no_answer = || KernelError::NoAnswer { what: what.into() };
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        let request = NetlinkMessage::new(header, NetlinkPayload::from(message));
        let mut replies = self
            .handle
            .clone()
            .request(request)
            .map_err(|_| no_answer())?;
        let collect = async {
            let mut all = Vec::new();
            let mut consistent = true;
            while let Some(answer) = replies.next().await {
                consistent &= answer.header.flags & NLM_F_DUMP_INTR == 0;
                match answer.payload {
                    NetlinkPayload::InnerMessage(message) => all.push(message),
                    NetlinkPayload::Error(error) if error.code.is_some() => {
                        return Err(KernelError::Refused {
                            what: what.into(),
                            source: error.to_io(),
                        });
                    }
                    NetlinkPayload::Overrun(_) => return Err(no_answer()),
                    _ => {}
                }
            }
            Ok((all, consistent))
        };
        tokio::time::timeout(REPLY_TIMEOUT, collect)
            .await
            .unwrap_or_else(|_| Err(no_answer()))
    }
}

/// A guard that aborts a socket's task when the guard is dropped. Aborting the task closes the
/// socket.
#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub(crate) AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reply_is_accepted_after_the_thread_blocks() {
        let kernel = Kernel::open().expect("a socket");
        // Simulates a system call that waits for RTNL.
        let block = async { std::thread::sleep(Duration::from_secs(3)) };
        let (links, ()) = tokio::join!(biased; kernel.links(), block);
        links.expect("the kernel's answer");
    }
}
