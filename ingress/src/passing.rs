//! Connections whose content is nobody's matter here. Over TLS, the name that a client asks for says which service answers.

use std::sync::Arc;
use std::time::Duration;

use rustls::server::Acceptor;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::Shared;
use crate::backend::{Backend, CONNECT, Turn};
use crate::proxy_header::Ends;

/// How long a client may take to say whom it wants.
const HELLO: Duration = Duration::from_secs(10);
/// The longest first message, in bytes: one record of TLS, and more than clients need.
const LONGEST: usize = 17 << 10;
/// How long to wait for the rest of something that has come in part: longer each time.
pub(crate) const PIECES: Duration = Duration::from_millis(10);
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// After how long an endpoint that says nothing is asked whether it is there.
const SILENCE: Duration = Duration::from_secs(60);
/// How many endpoints a connection is offered to.
const ENDPOINTS: usize = 3;

/// Where a connection goes.
pub(crate) struct Goal {
    backend: Option<Arc<Backend>>,
    /// Whether TLS ends here.
    pub(crate) ends_tls: bool,
}

impl Goal {
    /// That of a client which has reached this port of a Gateway and asks for this name, if it can.
    pub(crate) fn of(shared: &Shared, (port, gateway): (u16, &str), name: &str) -> Option<Self> {
        let table = shared.table.load();
        // It may have become another Gateway's since.
        let port = table
            .ports
            .get(&port)
            .filter(|it| &*it.gateway == gateway)?;
        let rule = port.find_for_name(name)?;
        let backends = &rule.action.backends;
        Some(Self {
            backend: backends.at(backends.choose()?)?.backend.clone(),
            ends_tls: port.listeners.of(name).next()?.ends_tls,
        })
    }

    /// Has an endpoint answer a client until one of them ends; false if there is none.
    pub(crate) async fn answer(
        &self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        ends: &Ends,
    ) -> bool {
        let connected = match &self.backend {
            Some(backend) => connect(backend, ends).await,
            None => None,
        };
        let Some((_turn, mut endpoint)) = connected else {
            return false;
        };
        // Who has not ended a client's TLS leaves the service's to it, too.
        let tls = self.backend.as_ref().and_then(|it| it.tls.as_ref());
        if let Some(tls) = tls.filter(|_| self.ends_tls) {
            let secured = timeout(CONNECT, tls.secure(endpoint)).await;
            let Ok(Ok(mut endpoint)) = secured else {
                return false;
            };
            let _ = copy_bidirectional(&mut client, &mut endpoint).await;
            return true;
        }
        // Either may go without a word.
        let _ = copy_bidirectional(&mut client, &mut endpoint).await;
        true
    }
}

async fn connect(backend: &Backend, ends: &Ends) -> Option<(Turn, TcpStream)> {
    let mut tried = Vec::new();
    while tried.len() < ENDPOINTS {
        let turn = backend.choose(&tried)?;
        let connected = backend.connect(turn.0.at, Some(ends));
        if let Ok(Ok(stream)) = timeout(CONNECT, connected).await {
            let _ = stream.set_nodelay(true);
            let alive = TcpKeepalive::new().with_time(SILENCE);
            let _ = SockRef::from(&stream).set_tcp_keepalive(&alive);
            return Some((turn, stream));
        }
        turn.0.failed();
        tried.push(turn.0.at);
    }
    None
}

/// The name that a client asks for in its first message, in lower case. What it says stays to be read.
pub(crate) async fn name_asked_for(client: &TcpStream) -> Option<String> {
    timeout(HELLO, read_name(client)).await.ok()?
}

async fn read_name(client: &TcpStream) -> Option<String> {
    let mut said = vec![0; LONGEST];
    let (mut before, mut pause) = (0, PIECES);
    loop {
        let count = client.peek(&mut said).await.ok()?;
        if count == 0 || before == LONGEST {
            return None;
        }
        if count > before {
            before = count;
            let mut acceptor = Acceptor::default();
            let mut rest = &said[..count];
            while !rest.is_empty() {
                acceptor.read_tls(&mut rest).ok()?;
            }
            if let Some(accepted) = acceptor.accept().ok()? {
                let hello = accepted.client_hello();
                // Who asks for none, as by an address, gets what is for all.
                return Some(hello.server_name().unwrap_or_default().to_ascii_lowercase());
            }
        }
        sleep(pause).await;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}
