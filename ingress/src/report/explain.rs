//! Predicts the handling of a request without sending it, for `viaduct explain --url`.

use std::fmt::Write;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use viaduct_api::ingress::{HttpRequest, RequestOutcome};

use crate::annotated::template::Variables;
use crate::headers::cors::is_preflight;
use crate::matching::request::{self, InvalidTarget};
use crate::proxy::status_without_service;
use crate::table::action::{Scheme, query};
use crate::table::restrictions::{RequestOrigin, RequestVerdict};
use crate::table::{ListenPort, ListenerProtocol, RequestView, RoutingRule, RoutingTable};

/// Returns the outcome of a request that reaches no routing rule.
fn without_rule(status: Option<u16>, text: &str) -> RequestOutcome {
    RequestOutcome {
        route: None,
        status,
        text: text.to_owned(),
    }
}

/// Predicts how a request would be handled. Returns one outcome for each of the proxy's addresses
/// that serves the request's host.
///
/// # Errors
/// Returns a message for the user if the request is malformed or its host and port are not served.
pub(crate) fn explain(
    table: &RoutingTable,
    http_request: &HttpRequest,
) -> Result<Vec<RequestOutcome>, String> {
    let url = &http_request.url;
    let uri: Uri = url.parse().map_err(|why| format!("{url:?}: {why}"))?;
    let scheme = match uri.scheme_str() {
        Some("http") => Scheme::Http,
        Some("https") => Scheme::Https,
        _ => {
            return Err(format!("{url:?} must begin with http:// or https://"));
        }
    };
    let authority = uri.authority().map_or("", |it| it.as_str());
    let target = uri.path_and_query().map_or("/", |it| it.as_str());
    let clear = request::normalize_host(authority)
        .and_then(|host| Ok((host, request::normalize_path(target.as_bytes())?)));
    let (host, path) = match clear {
        Ok(clear) => clear,
        Err(InvalidTarget::Host) => return Err(format!("{url:?} has no valid host")),
        Err(InvalidTarget::Path) => {
            let text = "The path is ambiguous, so the request is rejected.";
            return Ok(vec![without_rule(Some(400), text)]);
        }
    };
    let method: Method = (http_request.method.parse())
        .map_err(|_| format!("{:?} is not an HTTP method", http_request.method))?;
    let request_view = RequestView {
        host: &host,
        path: &path,
        query: query(target.as_bytes()).get(1..).unwrap_or_default(),
        method: &method,
        headers: &headers(http_request)?,
    };
    let number = uri.port_u16().unwrap_or(scheme.port());
    // A client that connects directly to the proxy uses the local port number.
    let mut ports: Vec<_> = (table.ports.iter())
        .filter(|(at, port)| port.number == number || **at == number)
        .filter(|(_, port)| match port.protocol {
            ListenerProtocol::Http => scheme == Scheme::Http,
            ListenerProtocol::Https | ListenerProtocol::Tls => scheme == Scheme::Https,
            ListenerProtocol::Tcp | ListenerProtocol::Udp => false,
        })
        .filter(|(_, port)| port.listeners.matching(&host).next().is_some())
        .collect();
    ports.sort_by_key(|(at, _)| **at);
    if ports.is_empty() {
        return Err(format!(
            "no Ingress or Gateway serves {host} on port {number}"
        ));
    }
    let from = uri.host().unwrap_or_default();
    let outcomes = ports.into_iter();
    let mut outcomes: Vec<_> = outcomes
        .map(|(_, port)| outcome(port, &request_view, (scheme, from)))
        .collect();
    // The Ingress ports accept any host, even one that only a Gateway serves.
    if outcomes.iter().any(|it| it.route.is_some()) {
        outcomes.retain(|it| it.route.is_some());
    }
    Ok(outcomes)
}

fn headers(http_request: &HttpRequest) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (name, value) in &http_request.headers {
        let wrong = || format!("{name:?}: {value:?} is not a valid header");
        let name: HeaderName = name.parse().map_err(|_| wrong())?;
        let value: HeaderValue = value.parse().map_err(|_| wrong())?;
        headers.append(name, value);
    }
    Ok(headers)
}

/// Predicts how a request would be handled on one listening port. `host` is the host exactly as it
/// appears in the URL.
fn outcome(
    port: &ListenPort,
    request_view: &RequestView<'_>,
    (scheme, host): (Scheme, &str),
) -> RequestOutcome {
    let certificate = port.certificate(request_view.host).is_some();
    let listener = port.listeners.matching(request_view.host).next();
    let is_http = !port.is_stream(request_view.host);
    let ends_tls = is_http || listener.is_some_and(|it| it.terminates_tls);
    if scheme == Scheme::Https && ends_tls && !certificate {
        let text = "There is no certificate for this host, so no client can connect.";
        return without_rule(None, text);
    }
    let Some((of, rule)) = port.find_with_host(request_view) else {
        let text = "There is no rule for this host and path.";
        return without_rule(is_http.then_some(404), text);
    };
    let route = rule.to_report(listener.and_then(|it| it.name.as_deref()), of);
    let origin = RequestOrigin {
        is_secure: scheme == Scheme::Https,
        is_ipv6: false,
    };
    let verdict = port.verdict(rule, request_view, origin);
    let (status, text) = if let RequestVerdict::Deny(annotation) = &verdict {
        let text = format!("Denied, because Viaduct does not enforce the annotation {annotation}.");
        (Some(503), text)
    } else if rule.action.cors.is_some() && is_preflight(request_view.method, request_view.headers)
    {
        let text = "The proxy responds to this CORS preflight request.";
        (Some(204), text.to_owned())
    } else if verdict == RequestVerdict::RedirectToHttps {
        (Some(308), "The client is redirected to HTTPS.".to_owned())
    } else {
        describe_annotated(rule, request_view, (scheme, port.number, host))
    };
    RequestOutcome {
        route: Some(route),
        // On a TLS listener, the connection is closed without a status.
        status: status.filter(|_| is_http),
        text,
    }
}

/// Like [`describe_action`], with the effects of annotations.
fn describe_annotated(
    rule: &RoutingRule,
    request_view: &RequestView<'_>,
    (scheme, port, host): (Scheme, u16, &str),
) -> (Option<u16>, String) {
    let (mut status, mut text) = describe_action(rule, request_view, (scheme, port, host));
    let Some(annotated) = &rule.action.annotated else {
        return (status, text);
    };
    let target = format!(
        "{}?{}",
        request_view.path,
        String::from_utf8_lossy(request_view.query)
    );
    let variables = Variables {
        scheme: if scheme == Scheme::Https {
            "https"
        } else {
            "http"
        },
        method: request_view.method.as_str(),
        authority: host,
        target: target.trim_end_matches('?'),
        path: request_view.path,
        regex: rule.regex.as_ref(),
    };
    let canary = annotated
        .canary
        .as_ref()
        .and_then(|it| it.selects(request_view.headers));
    if let Some(backend) = canary.and_then(|it| rule.action.backends.all().nth(it.into())) {
        text = format!("The canary's header or cookie selects {}.", backend.name);
    }
    if let Some((code, location)) = annotated.redirect_for(request_view.path, &rule.path) {
        status = Some(*code);
        text = format!(
            "The client is redirected to {}.",
            location.expand(&variables)
        );
    } else if let Some(target) = annotated
        .rewrite
        .as_ref()
        .and_then(|it| it.rewrite(&variables))
    {
        text = format!("{text} The target is rewritten to {target}.");
    }
    if annotated.checks_clients() {
        text += " The client must first pass the access checks of the Ingress.";
    }
    (status, text)
}

/// Describes the action of a rule. Also returns the HTTP status if the proxy would respond itself
/// instead of forwarding the request.
fn describe_action(
    rule: &RoutingRule,
    request_view: &RequestView<'_>,
    (scheme, port, host): (Scheme, u16, &str),
) -> (Option<u16>, String) {
    if let Some(redirect) = &rule.action.redirect {
        let query = String::from_utf8_lossy(request_view.query);
        let query = if query.is_empty() {
            String::new()
        } else {
            format!("?{query}")
        };
        let location = redirect.location(
            (scheme, port),
            host,
            (request_view.path, &query),
            &rule.path,
        );
        return (
            Some(redirect.status),
            format!("The client is redirected to {location}."),
        );
    }
    let shares: Vec<_> = rule.action.backends.shares().collect();
    if shares.is_empty() {
        let status = status_without_service(request_view.headers);
        return (Some(status), "The rule has no backend.".to_owned());
    }
    let mut text = String::new();
    for (backend, weight, sum) in &shares {
        let share = if shares.len() > 1 {
            format!("{weight} of {sum} requests go to ")
        } else {
            "It goes to ".to_owned()
        };
        let space = if text.is_empty() { "" } else { " " };
        // Writing into a String does not fail.
        let _ = match backend {
            None => write!(
                text,
                "{space}{share}a Service that does not exist or is not permitted."
            ),
            Some(it) if it.external_name.is_some() => {
                write!(text, "{space}{share}{}, an ExternalName.", it.name)
            }
            Some(it) if it.endpoints.is_empty() => {
                write!(
                    text,
                    "{space}{share}{}, which has no ready endpoints.",
                    it.name
                )
            }
            Some(it) => {
                let endpoints: Vec<_> = it
                    .endpoints
                    .iter()
                    .map(|it| it.address.to_string())
                    .collect();
                write!(text, "{space}{share}{}: {}.", it.name, endpoints.join(", "))
            }
        };
    }
    let backends: Vec<_> = shares.iter().filter_map(|(backend, ..)| *backend).collect();
    let status = if backends.is_empty() {
        status_without_service(request_view.headers)
    } else {
        503
    };
    let has_no_endpoints = backends.iter().all(|it| it.is_empty());
    (has_no_endpoints.then_some(status), text)
}
