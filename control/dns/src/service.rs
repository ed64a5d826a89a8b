//! The interface between the sockets and what handles their messages: the server or the proxy.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::net::TcpStream;

use crate::exchange::{DnsTransport, QueryAction};
use crate::limits::ClientSlot;

pub(crate) trait DnsService: Send + Sync + 'static {
    /// A query that has to wait for another server.
    type Pending: Send + 'static;

    /// Handles a message as far as possible without waiting.
    fn receive(
        &self,
        packet: &[u8],
        client: SocketAddr,
        transport: DnsTransport,
    ) -> QueryAction<Self::Pending>;

    /// Returns the response to a pending query.
    fn finish(&self, pending: &mut Self::Pending) -> impl Future<Output = Option<Vec<u8>>> + Send;

    /// Takes a slot for a new TCP connection, or counts its refusal.
    fn admit(&self, client: IpAddr) -> Option<ClientSlot>;

    /// Serves a whole TCP connection, or returns it for [`Self::receive`] to get its messages.
    fn take_over(
        &self,
        stream: TcpStream,
        _client: SocketAddr,
    ) -> impl Future<Output = Option<TcpStream>> + Send {
        std::future::ready(Some(stream))
    }

    /// Counts a TCP connection whose client was idle, or did not read.
    fn on_timeout(&self) {}
}

/// Locks a service's state. A panic ends the agent, so poisoning is ignored.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
