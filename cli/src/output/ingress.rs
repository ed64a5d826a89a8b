//! Renders `viaduct ingress routes` and `viaduct explain --url`.

use std::fmt::Write as _;

use viaduct_api::ingress::{IngressRoutes, RouteReport, UrlExplanation};

use super::table::{Column, WIDTH, cell, optional, table, wrapped};

/// Renders the ingress proxy's routes as a table, followed by any problems.
pub(crate) fn ingress_routes_text(reply: &IngressRoutes) -> String {
    let mut text = if reply.routes.is_empty() {
        "no Ingress or Gateway API route has rules for the controllers viaduct/ingress or \
         viaduct/gateway\n"
            .to_owned()
    } else {
        let mut columns: Vec<Column<'_, RouteReport>> = vec![
            ("HOST", |it| cell(it.host.as_deref().unwrap_or("any"))),
            ("PATH", |it| cell(path_text(it))),
            ("SERVICE", |it| {
                let denied = it.denied_by.as_ref().map_or("", |_| " (denied)");
                cell(format!("{}{denied}", it.service))
            }),
            ("ENDPOINTS", |it| cell(it.endpoints.len())),
            ("INGRESS", |it| cell(&it.ingress)),
        ];
        // Only Gateway API routes have conditions and a listener.
        if reply.routes.iter().any(|it| it.listener.is_some()) {
            columns.insert(2, ("MATCH", |it| cell(&it.conditions)));
            columns.push(("GATEWAY", |it| optional(it.listener.as_ref())));
        }
        table(&reply.routes, &columns)
    };
    let mut write = |indent: &str, message: &str| {
        for line in wrapped(message, WIDTH - indent.len()) {
            let _ = writeln!(text, "{indent}{line}");
        }
    };
    for problem in &reply.problems {
        write("", &format!("{}: {}", problem.object, problem.text));
        write("  ", &format!("To fix it: {}", problem.fix));
    }
    for problem in &reply.source_problems {
        write("", problem);
    }
    text
}

fn path_text(route: &RouteReport) -> String {
    if route.exact {
        format!("{} (exact)", route.path)
    } else {
        non_empty(&route.path).unwrap_or("/").to_owned()
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Renders how the ingress proxy would handle an HTTP request, for each address that serves the
/// request's host name.
pub(crate) fn explained_url_text(reply: &UrlExplanation) -> String {
    let mut text = String::new();
    for outcome in &reply.outcomes {
        if let Some(route) = &outcome.route
            && let Some(rule) = non_empty(&route.ingress)
        {
            let kind = if rule.contains(' ') { "" } else { "Ingress " };
            let host = route.host.as_deref().and_then(non_empty).unwrap_or("any");
            let path = non_empty(&route.path).unwrap_or("/");
            let _ = write!(text, "{kind}{rule}: host {host}, path {path}");
            if let Some(conditions) = non_empty(&route.conditions) {
                let _ = write!(text, ", if {conditions}");
            }
            if let Some(listener) = route.listener.as_deref().and_then(non_empty) {
                let _ = write!(text, "; Gateway {listener}");
            }
            text.push('\n');
        }
        let status = outcome
            .status
            .map_or_else(String::new, |it| format!("{it}: "));
        let sentence = format!("{status}{}", outcome.text);
        for line in wrapped(&sentence, WIDTH) {
            let _ = writeln!(text, "{line}");
        }
    }
    text
}
