//! Serves the live map on loopback.
//!
//! The server filters, lays out and draws; the script polls, pans and selects. [`Document`] keeps
//! other sites out, and a secret in the path keeps out the host's other users.

mod views;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use viaduct_process::http::{self, text_response};
use viaduct_process::page::{Document, JSON, PLAIN};

use self::views::{Query, Views};
use crate::draw::{Filter, svg, text};
use crate::graph::Graph;

/// The page's listening socket.
pub struct Page {
    listener: TcpListener,
    address: SocketAddr,
    secret: u128,
    initial: Filter,
}

impl Page {
    /// Listens on a port of 127.0.0.1, or on any free port for 0. The page opens with `initial`.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub async fn bind(port: u16, initial: Filter) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .with_context(|| format!("cannot listen on 127.0.0.1:{port}"))?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            secret: rand::random(),
            initial,
        })
    }

    /// Returns the URL to open, which contains the secret.
    pub fn url(&self) -> String {
        format!("http://{}/{:032x}/", self.address, self.secret)
    }

    /// Serves the latest graph until the future is dropped. Notifies `viewed` of each data request.
    pub async fn serve(self, graphs: watch::Receiver<Arc<Graph>>, viewed: Arc<Notify>) {
        let legend = text::VERDICTS.map(|it| {
            let (name, icon) = (text::verdict(it), svg::icon(it));
            format!(r#"<button value="{name}">{icon}{name}<b></b></button>"#)
        });
        let html = include_str!("page.html")
            .replace("{LEGEND}", &legend.concat())
            .replace("{FILTER}", &Query::encode(&self.initial));
        let style = [svg::STYLE, include_str!("page.css")].concat();
        let service = Arc::new(Service {
            document: Document::new(&html, &style, include_str!("page.js")),
            secret: self.secret,
            graphs,
            viewed,
            views: Arc::default(),
        });
        let handler = move |request| {
            let service = Arc::clone(&service);
            async move {
                service
                    .document
                    .guard(&request, service.respond(&request))
                    .await
            }
        };
        http::accept(self.listener, None, handler).await;
    }
}

struct Service {
    document: Document,
    secret: u128,
    graphs: watch::Receiver<Arc<Graph>>,
    viewed: Arc<Notify>,
    views: Arc<Mutex<Views>>,
}

impl Service {
    async fn respond(&self, request: &Request<Incoming>) -> Response<String> {
        let path = request.uri().path().trim_start_matches('/').split_once('/');
        // Unlike strings, integers compare in a time that does not reveal a matching prefix.
        match path.filter(|(secret, _)| u128::from_str_radix(secret, 16) == Ok(self.secret)) {
            Some((_, "")) => self.document.response(),
            Some((_, "view")) => self.view(request.uri().query().unwrap_or_default()).await,
            _ => {
                let why = "not found: use the whole URL that the map command printed\n";
                text_response(StatusCode::NOT_FOUND, PLAIN, why.to_owned())
            }
        }
    }

    async fn view(&self, query: &str) -> Response<String> {
        let query = match Query::parse(query) {
            Ok(query) => query,
            Err(error) => return text_response(StatusCode::BAD_REQUEST, PLAIN, error.to_string()),
        };
        self.viewed.notify_one();
        let (graph, views) = (Arc::clone(&self.graphs.borrow()), Arc::clone(&self.views));
        let render = move || {
            let mut views = views.lock().unwrap_or_else(PoisonError::into_inner);
            views.render(&graph, &query).to_string()
        };
        match tokio::task::spawn_blocking(render).await {
            Ok(body) => text_response(StatusCode::OK, JSON, body),
            Err(error) => {
                text_response(StatusCode::INTERNAL_SERVER_ERROR, PLAIN, error.to_string())
            }
        }
    }
}
