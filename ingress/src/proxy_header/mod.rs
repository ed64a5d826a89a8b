//! The PROXY protocol, versions 1 and 2 (HAProxy's proxy-protocol.txt). A PROXY header precedes a
//! connection's data and holds the original client address. The ingress proxy reads such headers
//! from load balancers and writes them to backends.

mod wire;

use std::io;
use std::net::SocketAddr;

use async_trait::async_trait;
use pingora_core::connectors::L4Connect;
use pingora_core::protocols::l4::socket::SocketAddr as PeerAddress;
use pingora_core::protocols::l4::stream::Stream;
use pingora_core::{Error, ErrorType, OrErr, Result};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use viaduct_model::ProxyProtocol;

use self::wire::encode_header;
pub(crate) use self::wire::{ConnectionAddrs, read};

/// Connects to an endpoint, and sends a PROXY protocol header if `proxy_header` is set.
pub(crate) async fn connect(
    to: SocketAddr,
    proxy_header: Option<(ProxyProtocol, &ConnectionAddrs)>,
) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(to).await?;
    if let Some((version, ends)) = proxy_header {
        stream.write_all(&encode_header(version, ends)).await?;
    }
    Ok(stream)
}

/// A pingora connector that sends a PROXY protocol header on each new backend connection.
#[derive(Debug)]
pub(crate) struct ProxyHeaderConnector {
    pub(crate) version: ProxyProtocol,
    pub(crate) addrs: ConnectionAddrs,
}

#[async_trait]
impl L4Connect for ProxyHeaderConnector {
    async fn connect(&self, to: &PeerAddress) -> Result<Stream> {
        let at = to
            .as_inet()
            .ok_or_else(|| Error::new(ErrorType::ConnectError))?;
        let stream = connect(*at, Some((self.version, &self.addrs))).await;
        let stream = stream.or_err(
            ErrorType::ConnectError,
            "connecting to a PROXY protocol endpoint",
        )?;
        Ok(Stream::from(stream))
    }
}
