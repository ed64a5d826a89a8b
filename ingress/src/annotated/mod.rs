//! The behaviour that ingress-nginx's annotations add to a rule. `compile/ingresses/nginx/` parses
//! the annotations, and `proxy/annotated.rs` applies the result to requests.

pub(crate) mod basic_auth;
pub(crate) mod client_certificates;
pub(crate) mod external_auth;
pub(crate) mod rate_limit;
pub(crate) mod selection;
pub(crate) mod template;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use self::basic_auth::BasicAuth;
use self::client_certificates::ClientCertificatePolicy;
use self::external_auth::ExternalAuth;
use self::rate_limit::RateLimit;
use self::selection::{CanarySelector, CookieAffinity};
use self::template::Template;

/// The annotated behaviour of one path.
#[derive(Clone, Debug, Default)]
pub(crate) struct AnnotatedRule {
    pub(crate) settings: Arc<IngressSettings>,
    /// The status and the `Location` of a redirect that replaces forwarding.
    pub(crate) redirect: Option<(u16, Template)>,
    /// The target that the backend receives.
    pub(crate) rewrite: Option<Template>,
    /// The conditions that select the second backend of the rule.
    pub(crate) canary: Option<CanarySelector>,
    /// The policy of the rule's host, which may come from another Ingress.
    pub(crate) client_certificates: Option<Arc<ClientCertificatePolicy>>,
}

/// The annotated behaviour that all paths of an Ingress share.
#[derive(Debug, Default)]
pub(crate) struct IngressSettings {
    pub(crate) sources: SourceRanges,
    /// The maximum size of a request body, in bytes.
    pub(crate) max_body: Option<u64>,
    pub(crate) read_timeout: Option<Duration>,
    pub(crate) send_timeout: Option<Duration>,
    pub(crate) affinity: Option<CookieAffinity>,
    pub(crate) rate_limit: Option<RateLimit>,
    pub(crate) basic_auth: Option<Arc<BasicAuth>>,
    pub(crate) external_auth: Option<ExternalAuth>,
}

impl AnnotatedRule {
    /// Returns whether a client must pass an access check or present a certificate.
    pub(crate) fn checks_clients(&self) -> bool {
        self.settings.access_checks() > 0 || self.client_certificates.is_some()
    }
}

impl IngressSettings {
    /// Returns the number of access checks: source ranges, basic and external authentication.
    pub(crate) fn access_checks(&self) -> usize {
        usize::from(!self.sources.is_empty())
            + usize::from(self.basic_auth.is_some())
            + usize::from(self.external_auth.is_some())
    }
}

/// The client addresses that may use an Ingress.
#[derive(Debug, Default)]
pub(crate) struct SourceRanges {
    /// The allowlists. A client must be in each of them.
    pub(crate) allowed: Vec<Vec<IpNet>>,
    pub(crate) denied: Vec<IpNet>,
}

impl SourceRanges {
    fn is_empty(&self) -> bool {
        self.allowed.is_empty() && self.denied.is_empty()
    }

    /// Returns whether `client` is admitted. An unknown address passes only if there is no list.
    pub(crate) fn admits(&self, client: Option<IpAddr>) -> bool {
        let Some(client) = client else {
            return self.is_empty();
        };
        let is_in = |ranges: &Vec<IpNet>| ranges.iter().any(|it| it.contains(&client));
        !is_in(&self.denied) && self.allowed.iter().all(is_in)
    }
}
