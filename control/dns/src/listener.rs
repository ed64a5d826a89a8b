//! The thread of the DNS server or proxy, with its UDP and TCP sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::service::{DnsService, lock};
use crate::tcp::serve_connection;
use crate::udp;

/// The delay before binding an address again after an error.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between calls of the heartbeat callback.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// A liveness callback that the thread calls several times a second. Its argument is whether all
/// sockets are open.
pub type DnsHeartbeat = Box<dyn Fn(bool) + Send + Sync>;

/// The state of each address: `Ok`, or the last socket error.
type States = Mutex<BTreeMap<SocketAddr, Result<(), String>>>;

/// The handle of the thread, which ends when the handle is dropped.
pub(crate) struct Listeners {
    states: Arc<States>,
    thread: JoinHandle<()>,
    _stop: oneshot::Sender<()>,
}

impl Listeners {
    /// Binds `addresses`, and starts a thread that serves them and runs `background`.
    pub(crate) fn start(
        name: &str,
        service: &Arc<impl DnsService>,
        addresses: &[SocketAddr],
        heartbeat: DnsHeartbeat,
        background: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_all()
            .build()?;
        // A failure to bind replaces its entry shortly.
        let states = Arc::new(States::new(
            addresses.iter().map(|at| (*at, Ok(()))).collect(),
        ));
        runtime.spawn(background);
        for &at in addresses {
            let _context = runtime.enter();
            runtime.spawn(listen(
                Arc::clone(service),
                at,
                bind_sockets(at),
                Arc::clone(&states),
            ));
        }
        let current = Arc::clone(&states);
        runtime.spawn(async move {
            loop {
                let is_listening = lock(&current).values().all(Result::is_ok);
                heartbeat(is_listening);
                sleep(HEARTBEAT_INTERVAL).await;
            }
        });
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name(name.to_owned());
        Ok(Self {
            states,
            thread: thread.spawn(move || drop(runtime.block_on(stopped)))?,
            _stop: stop,
        })
    }

    /// Returns the addresses that are being served.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let states = lock(&self.states);
        let open = (states.iter()).filter(|it| it.1.is_ok() && !self.thread.is_finished());
        open.map(|it| *it.0).collect()
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        if self.thread.is_finished() {
            return vec!["the DNS server has stopped: restart the agent".to_owned()];
        }
        let states = lock(&self.states);
        let errors = (states.iter()).filter_map(|(at, state)| Some((at, state.as_ref().err()?)));
        (errors.map(|(at, why)| format!("cannot listen on {at}: {why}"))).collect()
    }
}

/// Serves DNS on the `sockets` of `address`. After any error, binds new ones.
async fn listen(
    service: Arc<impl DnsService>,
    address: SocketAddr,
    mut sockets: io::Result<(UdpSocket, TcpListener)>,
    states: Arc<States>,
) {
    loop {
        let error = match sockets {
            Ok((datagrams, streams)) => {
                lock(&states).insert(address, Ok(()));
                tokio::select! {
                    error = udp::serve(&service, datagrams) => error,
                    error = accept_tcp(&service, &streams) => error,
                }
            }
            Err(error) => error,
        };
        lock(&states).insert(address, Err(error.to_string()));
        sleep(BIND_RETRY_INTERVAL).await;
        sockets = bind_sockets(address);
    }
}

async fn accept_tcp(service: &Arc<impl DnsService>, listener: &TcpListener) -> io::Error {
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            // A lack of descriptors must not close the UDP socket.
            Err(error) if error.kind() != io::ErrorKind::InvalidInput => {
                tracing::warn!("cannot accept a DNS connection: {error}");
                sleep(BIND_RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return error,
        };
        let Some(slot) = service.admit(client.ip()) else {
            continue;
        };
        let service = Arc::clone(service);
        tokio::spawn(async move {
            serve_connection(stream, client, &service).await;
            drop(slot);
        });
    }
}

/// Binds a UDP socket and a TCP listener to `address`. Both use `IP_FREEBIND`, because the address
/// might not be assigned to an interface yet, or might be removed and added again.
fn bind_sockets(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let socket = |kind: Type| {
        let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
        if address.is_ipv4() {
            socket.set_freebind_v4(true)?;
        } else {
            socket.set_freebind_v6(true)?;
            socket.set_only_v6(true)?;
        }
        Ok::<_, io::Error>(socket)
    };
    let datagrams = socket(Type::DGRAM)?;
    datagrams.bind(&address.into())?;
    let streams = socket(Type::STREAM)?;
    // Connections of a previous agent may still be closing.
    streams.set_reuse_address(true)?;
    streams.bind(&address.into())?;
    streams.listen(128)?;
    Ok((
        UdpSocket::from_std(datagrams.into())?,
        TcpListener::from_std(streams.into())?,
    ))
}
