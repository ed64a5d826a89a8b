//! Tests the page's server without a browser.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::pin::pin;
use std::sync::{Arc, mpsc};

use tokio::sync::{Notify, watch};
use viaduct_map::Graph;
use viaduct_map::draw::Filter;
use viaduct_map::page::Page;
use viaduct_process::http::HttpThread;

use crate::files::assert_has;
use crate::graphs::shop;

pub(crate) struct Server {
    pub(crate) url: String,
    graphs: watch::Sender<Arc<Graph>>,
    viewed: Arc<Notify>,
    _thread: HttpThread,
}

impl Server {
    pub(crate) fn start(graph: Graph, filter: Filter) -> Self {
        let (graphs, receiver) = watch::channel(Arc::new(graph));
        let (viewed, (bound, url)) = (Arc::default(), mpsc::channel());
        let notify = Arc::clone(&viewed);
        let thread = HttpThread::start(async move {
            let page = Page::bind(0, filter).await.expect("a free port");
            bound.send(page.url()).expect("the test waits");
            page.serve(receiver, notify).await;
            unreachable!("the server runs until it is dropped")
        });
        Self {
            url: url.recv().expect("a URL"),
            graphs,
            viewed,
            _thread: thread.expect("a thread"),
        }
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Graph)) {
        self.graphs
            .send_modify(|graph| change(Arc::make_mut(graph)));
    }

    fn address_and_secret(&self) -> (&str, &str) {
        self.url["http://".len()..].split_once('/').expect("a path")
    }

    fn request(&self, line: &str, host: &str) -> String {
        let mut stream = TcpStream::connect(self.address_and_secret().0).expect("it listens");
        write!(stream, "{line} HTTP/1.1\r\nHost: {host}\r\n\r\n").expect("it reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response
    }
}

#[test]
fn only_requests_with_the_secret_and_a_local_host_get_data() {
    let [server, other] = [(); 2].map(|()| Server::start(shop(), Filter::default()));
    let ((address, secret), (_, wrong)) = (server.address_and_secret(), other.address_and_secret());
    assert!(address.starts_with("127.0.0.1:"));
    for (line, host, status, has_data) in [
        ("GET /".to_owned(), address, 404, false),
        ("GET /view".to_owned(), address, 404, false),
        (format!("GET /{wrong}view"), address, 404, false),
        (format!("GET /{secret}view"), "rebound.example", 421, false),
        (format!("POST /{secret}view"), address, 405, false),
        (format!("GET /{secret}view?verdict=x"), address, 400, false),
        (format!("GET /{secret}"), address, 200, false),
        (format!("GET /{secret}view"), "localhost", 200, true),
    ] {
        let response = server.request(&line, host);
        assert_has(
            &response,
            &[
                &format!("HTTP/1.1 {status}"),
                "default-src 'none'",
                "same-origin",
                "no-referrer",
            ],
        );
        assert_eq!(response.contains("postgres"), has_data, "{line}");
        assert_eq!(pin!(server.viewed.notified()).enable(), has_data, "{line}");
    }
}

#[tokio::test]
async fn a_busy_port_is_reported() {
    let busy = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = busy.local_addr().expect("an address");
    let error = Page::bind(address.port(), Filter::default()).await.err();
    assert_eq!(
        error.expect("an error").to_string(),
        format!("cannot listen on {address}")
    );
}
