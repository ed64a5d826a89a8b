//! The requests and replies of the ingress proxy's control socket.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The subdirectory that holds the control sockets of ingress proxy processes. It is inside the
/// configured runtime directory (`[runtime] directory`).
pub const SOCKET_DIRECTORY: &str = "ingress";

/// A request to the ingress proxy. `Display` and `FromStr` convert it to and from its request line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IngressRequest {
    /// Lists the routing rules and the problems. The reply is [`IngressRoutes`].
    Routes,
    /// Lists only the problems. The reply is [`IngressProblems`].
    Problems,
    /// Predicts how an HTTP request would be handled. The reply is [`UrlExplanation`].
    Explain(HttpRequest),
}

impl fmt::Display for IngressRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Routes => f.write_str("routes"),
            Self::Problems => f.write_str("problems"),
            Self::Explain(request) => {
                let json = serde_json::to_string(request).map_err(|_| fmt::Error)?;
                write!(f, "explain {json}")
            }
        }
    }
}

impl FromStr for IngressRequest {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        match (line, line.strip_prefix("explain ")) {
            ("routes", _) => Ok(Self::Routes),
            ("problems", _) => Ok(Self::Problems),
            (_, Some(json)) => serde_json::from_str(json)
                .map(Self::Explain)
                .map_err(|error| error.to_string()),
            (_, None) => Err(format!("unknown command {line:?}")),
        }
    }
}

/// An HTTP request for which `viaduct explain --url` shows the routing decision. The request is
/// never sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpRequest {
    /// The request URL: `http://` or `https://`, a host, an optional port, and a path.
    pub url: String,
    /// The HTTP method, such as `GET`.
    pub method: String,
    /// Header names and values.
    pub headers: Vec<(String, String)>,
}

/// The reply to `viaduct ingress routes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressRoutes {
    /// All routing rules, sorted by host and path.
    pub routes: Vec<RouteReport>,
    /// The problems with Ingresses, Gateways and routes, the most serious first.
    pub problems: Vec<ProblemReport>,
    /// The errors in reading objects from the API server or from manifests.
    pub source_problems: Vec<String>,
}

/// The proxy's problems, which `viaduct status` lists after those of the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressProblems {
    /// The problems with Ingresses, Gateways and routes, the most serious first. The JSON field is
    /// required. Otherwise an error reply would decode as an empty list of problems.
    pub problems: Vec<ProblemReport>,
}

/// The reply to `viaduct explain --url`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UrlExplanation {
    /// The predicted outcome of the request at each proxy address that serves the request's host
    /// name.
    pub outcomes: Vec<RequestOutcome>,
}

/// A routing rule, as `viaduct ingress routes` lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteReport {
    /// The host to match, or `None` for any host.
    pub host: Option<String>,
    /// The path to match.
    pub path: String,
    /// Whether `path` is an exact match rather than a prefix.
    pub exact: bool,
    /// The method, header and query parameter matches, formatted for display.
    pub conditions: String,
    /// The object that defines the rule: `namespace/name` for an Ingress, `Kind namespace/name` for
    /// a route.
    pub ingress: String,
    /// The Gateway listener that the rule is attached to, as `namespace/name/listener`. `None` for
    /// an Ingress rule.
    pub listener: Option<String>,
    /// The backends, as comma-separated `namespace/name:port`.
    pub service: String,
    /// The endpoint addresses of all backends.
    pub endpoints: Vec<SocketAddr>,
    /// The annotation, if any, that causes this rule to respond to every request with status 503.
    /// The proxy responds this way when an annotation requests an access restriction that Viaduct
    /// does not enforce.
    pub denied_by: Option<String>,
}

/// A problem with an object, as `ingress routes -o json` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProblemReport {
    /// `Kind namespace/name`.
    pub object: String,
    /// The full problem message, except for the object's name and the suggested fix.
    pub text: String,
    /// The path of the field at fault.
    pub field: String,
    /// A description of how the proxy behaves as a result of the problem.
    pub effect: String,
    /// The change that resolves the problem.
    pub fix: String,
}

/// A prediction of how the proxy would handle a request that is sent to one of its addresses. The
/// proxy has one address that all Ingresses share, and a separate address for each Gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestOutcome {
    /// The matching rule, if any.
    pub route: Option<RouteReport>,
    /// The HTTP response status, if the proxy responds itself without contacting an endpoint.
    pub status: Option<u16>,
    /// A description of the outcome for the user.
    pub text: String,
}
