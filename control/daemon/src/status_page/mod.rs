//! Serves a web page with this node's problems, traffic, peers, Services and policies.
//!
//! The page is a single document that polls for its data. [`Document`] keeps other sites out.

mod contents;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use serde_json::Value;
use tokio::time::sleep;
use viaduct_process::http::{HttpServer, text_response};
use viaduct_process::page::{Document, JSON, PLAIN};

use self::contents::{PageContents, error_json};
use crate::control_socket::handlers::ControlHandler;
use crate::preflight::status_page_bind_error;

/// The interval between attempts to bind the listen address.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Serves the status page on the configured address. If the address cannot be bound, retries until
/// binding succeeds.
pub(crate) async fn serve(handlers: ControlHandler) -> Infallible {
    let state = handlers.orchestrator.state();
    let Some(config) = &state.desired.config().status_page else {
        return pending().await;
    };
    let page = Arc::new(StatusPageService {
        document: Document::new(
            include_str!("page.html"),
            include_str!("page.css"),
            include_str!("page.js"),
        ),
        contents: PageContents::new(handlers.clone()),
    });
    loop {
        let page = Arc::clone(&page);
        let started = HttpServer::start(config.listen, None, move |request| {
            Arc::clone(&page).handle(request)
        });
        match started {
            Ok(_server) => {
                handlers.page.set(Vec::new());
                return pending().await;
            }
            Err(error) => handlers
                .page
                .set(vec![status_page_bind_error(config.listen, &error)]),
        }
        sleep(BIND_RETRY_INTERVAL).await;
    }
}

struct StatusPageService {
    document: Document,
    contents: PageContents,
}

impl StatusPageService {
    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<String> {
        let response = Arc::clone(&self).page(request.uri().path());
        self.document.guard(&request, response).await
    }

    async fn page(self: Arc<Self>, path: &str) -> Response<String> {
        // Use a separate task, so that a client that disconnects does not cancel the refresh for
        // the others.
        let task = match path {
            "/" => return self.document.response(),
            "/state.json" => tokio::spawn(async move { self.contents.state().await }),
            "/policies.json" => tokio::spawn(async move { self.contents.policies().await }),
            _ => {
                return text_response(
                    StatusCode::NOT_FOUND,
                    PLAIN,
                    "not found: use /\n".to_owned(),
                );
            }
        };
        let body = task.await.map(|it: Arc<Value>| it.to_string());
        let body = body.unwrap_or_else(|error| error_json(error.to_string()).to_string());
        text_response(StatusCode::OK, JSON, body)
    }
}
