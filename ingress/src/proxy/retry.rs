//! Repeats a request as the `retry` of an HTTPRoute rule, or `retries` in `[ingress]`, asks.
//!
//! A rule's `retry` defaults to one retry after 25 ms, and allows up to 10. Any request is retried
//! if the proxy cannot connect. An idempotent one is also retried after a reset, a timeout or a
//! status in `retry.codes`, unless over 64 KB of its body has been sent. A POST is retried after
//! such a status only if none of its body has been sent.

use http::Response;
use tokio::time::sleep;

use super::exchange::Exchange;
use super::filters::requested_upgrade;
use super::response::Content;
use crate::backend::MAX_ATTEMPTS;
use crate::failure::Failure;
use crate::table::action::RetryPolicy;

/// Forwards a request until it succeeds or `policy` allows no further attempt.
pub(super) async fn forward(
    exchange: &mut Exchange,
    policy: &RetryPolicy,
) -> Result<Response<Content>, Failure> {
    let limit = exchange
        .matched
        .as_ref()
        .and_then(|it| it.rule.action.timeouts.request);
    let (mut retries, mut avoided) = (0, Vec::new());
    loop {
        let result = super::forward::forward(exchange, avoided.clone()).await;
        let is_wanted = match &result {
            Ok(response) => policy.codes.contains(&response.status().as_u16()),
            Err(Failure::Connect(_) | Failure::Handshake) => !policy.is_next_upstream,
            // The endpoint may have processed the request.
            Err(Failure::BackendClosed | Failure::BackendTimeout) => {
                exchange.head.method.is_idempotent()
            }
            Err(_) => false,
        };
        let is_possible = retries < policy.attempts
            && (!policy.is_next_upstream || exchange.head.method.is_idempotent())
            && requested_upgrade(exchange).is_none()
            && exchange
                .upload
                .as_ref()
                .is_none_or(|it| it.borrow().can_replay())
            && limit.is_none_or(|it| exchange.began.elapsed().saturating_add(policy.backoff) < it);
        if !(is_wanted && is_possible) {
            return result;
        }
        drop(result);
        if let Some(last) = exchange.endpoint.take().filter(|_| policy.is_next_upstream) {
            // Skips the most recent endpoints, as long as one is left to try.
            let count = exchange.backend().map_or(1, |it| it.endpoints.len());
            avoided.insert(0, last.0.address);
            avoided.truncate(count.clamp(1, MAX_ATTEMPTS) - 1);
        }
        (exchange.stream, exchange.is_retry) = (None, true);
        retries += 1;
        sleep(policy.backoff).await;
    }
}
