//! Runs the checks of an annotated Ingress, before its request is forwarded.

use std::sync::Arc;

use http::header::{AUTHORIZATION, LOCATION, WWW_AUTHENTICATE};
use http::{HeaderValue, Response};

use super::exchange::{AnnotatedState, Exchange};
use super::response::Content;
use super::{Session, auth_request, filters, headers, is_grpc, local_response};
use crate::annotated::AnnotatedRule;
use crate::annotated::client_certificates::{self, ClientCertificatePolicy};
use crate::annotated::template::Template;
use crate::backend::external_name;
use crate::failure::Failure;
use crate::table::restrictions::CHALLENGES;
use crate::upload;
use crate::upstream::Versions;

/// Returns the response of the first check that does not let the request pass. If all do, prepares
/// the backend and the body.
pub(super) async fn intercept(
    exchange: &mut Exchange,
    rule: &AnnotatedRule,
) -> Result<Option<Response<Content>>, Failure> {
    let mut state = Box::<AnnotatedState>::default();
    state.request_id = headers::request_id(exchange, rule);
    let refusal = check(exchange, rule, &mut state).await;
    exchange.annotated = Some(state);
    if matches!(refusal, Ok(None)) {
        prepare(exchange, rule).await?;
    }
    refusal
}

/// Selects and resolves the backend, and buffers the body.
async fn prepare(exchange: &mut Exchange, rule: &AnnotatedRule) -> Result<(), Failure> {
    exchange.choice = filters::choose_backend(exchange);
    let shared = &exchange.session.worker.shared;
    let Some(backend) = exchange.backend().filter(|it| !it.is_empty()) else {
        return Ok(());
    };
    let is_stream = Versions::of(backend) == Versions::Http2 || is_grpc(&exchange.head.headers);
    let body = exchange.upload.as_ref();
    if rule.settings.buffers_requests
        && !is_stream
        && let Some(body) = body.filter(|it| it.borrow().length.is_none())
        && let Some(matched) = &exchange.matched
    {
        upload::buffer(body, &matched.rule.source, &shared.options).await?;
    }
    if let Some(resolved) = external_name::resolve(shared, backend).await {
        if resolved.endpoints.is_empty() {
            return Err(Failure::NoExternalAddress);
        }
        exchange.annotated.get_or_insert_default().resolved = Some(resolved);
    }
    Ok(())
}

async fn check(
    exchange: &Exchange,
    rule: &AnnotatedRule,
    state: &mut AnnotatedState,
) -> Result<Option<Response<Content>>, Failure> {
    let settings = &rule.settings;
    let client = exchange.client_address();
    let has_allowlist = !settings.sources.allowed.is_empty();
    if !settings.sources.admits(client) || has_allowlist && auth_request::is_foreign(exchange) {
        return Ok(Some(local_response(
            403,
            "this client address is not allowed\n",
        )));
    }
    // A CA has no credentials. Only a rule for the challenges is exempt, not each rule that matches.
    let is_challenge = (exchange.matched.as_ref()).is_some_and(|it| {
        it.rule.path.starts_with(CHALLENGES) && exchange.path().starts_with(CHALLENGES)
    });
    if let Some(policy) = rule.client_certificates.as_ref().filter(|_| !is_challenge)
        && let Err(status) = check_certificate(exchange, policy, state)
    {
        return match &policy.error_page {
            Some(page) if status == 400 => redirect(exchange, 302, page).map(Some),
            _ => Ok(Some(local_response(
                status,
                "a valid client certificate is required\n",
            ))),
        };
    }
    let rule_path = exchange.matched.as_ref().map_or("", |it| &it.rule.path);
    if let Some((status, location)) = rule.redirect_for(exchange.path(), rule_path) {
        return redirect(exchange, *status, location).map(Some);
    }
    if let Some(limit) = &settings.rate_limit {
        let client = client.unwrap_or(exchange.session.client.ip());
        state.admission = limit.admit(client, exchange.began.into_std());
        if state.admission.is_none() {
            return Ok(Some(local_response(
                503,
                "this client exceeds a rate limit\n",
            )));
        }
    }
    if let Some((limit, upload)) = settings.max_body.zip(exchange.upload.as_ref()) {
        upload.borrow_mut().limit(limit)?;
    }
    if let Some(auth) = settings.basic_auth.as_ref().filter(|_| !is_challenge) {
        if !auth.accepts(exchange.head.headers.get(AUTHORIZATION)).await {
            let mut response = local_response(401, "authentication is required\n");
            (response.headers_mut()).insert(WWW_AUTHENTICATE, auth.challenge.clone());
            return Ok(Some(response));
        }
        // A snippet may pass the credentials on.
        if !(settings.headers.request.iter()).any(|it| it.0 == AUTHORIZATION) {
            state.removed.push(AUTHORIZATION);
        }
    }
    let Some(auth) = settings.external_auth.as_ref().filter(|_| !is_challenge) else {
        return Ok(None);
    };
    let Some(refusal) = auth_request::authorize(exchange, auth, state).await else {
        return Ok(None);
    };
    match &auth.sign_in {
        Some(page) if refusal.status() == 401 => redirect(exchange, 302, page).map(Some),
        _ => Ok(Some(refusal)),
    }
}

fn redirect(exchange: &Exchange, status: u16, to: &Template) -> Result<Response<Content>, Failure> {
    let location = HeaderValue::try_from(to.expand(&exchange.variables()));
    let mut response = local_response(status, "");
    (response.headers_mut()).insert(LOCATION, location.map_err(|_| Failure::InvalidRequest)?);
    Ok(response)
}

/// Checks the client's certificate against the policy of an Ingress. Fails with a status.
fn check_certificate(
    exchange: &Exchange,
    policy: &Arc<ClientCertificatePolicy>,
    state: &mut AnnotatedState,
) -> Result<(), u16> {
    let client = &exchange.session.client;
    // The handshake for another host may not have requested a certificate.
    if (client.sni.as_ref()).is_some_and(|it| *it != exchange.variables().host()) {
        return Err(421);
    }
    verify_client(&exchange.session, policy, state)
}

/// Verifies the client's certificate, once for each connection and policy. Fails with a status.
pub(super) fn verify_client(
    session: &Session,
    policy: &Arc<ClientCertificatePolicy>,
    state: &mut AnnotatedState,
) -> Result<(), u16> {
    let mut verified = session.verified.borrow_mut();
    verified.take_if(|(known, _)| !Arc::ptr_eq(known, policy));
    let verify = || {
        (
            Arc::clone(policy),
            policy.verify(&session.client.certificates),
        )
    };
    let headers = verified.get_or_insert_with(verify).1.clone()?;
    state
        .removed
        .extend(client_certificates::HEADERS.map(http::HeaderName::from_static));
    state.added.extend(headers);
    Ok(())
}
