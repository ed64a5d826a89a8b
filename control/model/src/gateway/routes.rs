//! The specs of Gateway API routes: matches, filters and backends.

use serde::Deserialize;
use serde_json::Value;

use super::status::ParentReference;

/// The spec of a Gateway API route. `Rule` is the type of the route's rules, which depends on the
/// route's kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteSpec<Rule> {
    /// The Gateways or listeners that the route attaches to.
    #[serde(default)]
    pub parent_refs: Vec<ParentReference>,
    /// Exact or wildcard (`*.`) hostnames. If empty, the listeners' hostnames apply.
    #[serde(default)]
    pub hostnames: Vec<String>,
    /// The routing rules.
    #[serde(default = "Vec::new")]
    pub rules: Vec<Rule>,
}

/// A rule of an `HTTPRoute`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpRule {
    /// The request matches of this rule. The rule applies if any of them matches, and an empty list
    /// matches every request.
    pub matches: Vec<HttpMatch>,
    /// The filters applied to matching requests.
    pub filters: Vec<RouteFilter>,
    /// The backends that receive matching requests.
    pub backend_refs: Vec<BackendReference>,
    /// The request timeouts.
    pub timeouts: Option<RouteTimeouts>,
    /// The retry settings, as raw JSON.
    pub retry: Option<Value>,
    /// The session persistence settings, as raw JSON.
    pub session_persistence: Option<Value>,
}

/// A match on HTTP requests. All of its conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpMatch {
    /// The path to match, or `None` for any path.
    pub path: Option<PathMatch>,
    /// The headers to match.
    pub headers: Vec<ValueMatch>,
    /// The query parameters to match.
    pub query_params: Vec<ValueMatch>,
    /// The method to match, or `None` for any method.
    pub method: Option<String>,
}

/// A match on the request path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PathMatch {
    /// The type of path match: `PathPrefix` (the default), `Exact` or `RegularExpression`.
    pub r#type: Option<String>,
    /// The path to match. Defaults to `/`.
    pub value: Option<String>,
}

/// A match on a header or a query parameter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ValueMatch {
    /// `Exact`, the default, or `RegularExpression`.
    pub r#type: Option<String>,
    /// The name of the header or parameter.
    pub name: String,
    /// The value to match.
    pub value: String,
}

/// A filter of a route. `type` determines which other field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteFilter {
    /// The filter's type, such as `RequestRedirect`.
    pub r#type: String,
    /// Modifies the request headers.
    pub request_header_modifier: Option<HeaderModifier>,
    /// Modifies the response headers.
    pub response_header_modifier: Option<HeaderModifier>,
    /// Responds with a redirect.
    pub request_redirect: Option<RedirectFilter>,
    /// Rewrites the host and path before forwarding.
    pub url_rewrite: Option<UrlRewriteFilter>,
    /// Copies the request to another backend, whose response is ignored.
    pub request_mirror: Option<MirrorFilter>,
    /// Allows cross-origin requests (CORS).
    pub cors: Option<CorsFilter>,
}

/// The settings of a CORS filter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CorsFilter {
    /// The allowed origins, such as `https://*.example`. `*` allows all.
    pub allow_origins: Vec<String>,
    /// The allowed request methods. `*` allows all.
    pub allow_methods: Vec<String>,
    /// The allowed request headers. `*` allows all.
    pub allow_headers: Vec<String>,
    /// The response headers exposed to scripts. `*` exposes all.
    pub expose_headers: Vec<String>,
    /// Whether requests may include credentials, such as cookies.
    pub allow_credentials: Option<bool>,
    /// The time for which browsers may cache a preflight response, in seconds. Defaults to 5.
    pub max_age: Option<u32>,
}

/// A filter that modifies HTTP headers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HeaderModifier {
    /// The headers to overwrite.
    pub set: Vec<HeaderChange>,
    /// The headers to append, keeping existing values.
    pub add: Vec<HeaderChange>,
    /// The names of the headers to remove.
    pub remove: Vec<String>,
}

/// An HTTP header to set or add.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HeaderChange {
    /// The header's name.
    pub name: String,
    /// The header's value.
    pub value: String,
}

/// A `RequestRedirect` filter. Unset parts of the URL are taken from the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RedirectFilter {
    /// The URL scheme to redirect to: `http` or `https`.
    pub scheme: Option<String>,
    /// The hostname to redirect to.
    pub hostname: Option<String>,
    /// The change to the path.
    pub path: Option<PathModifier>,
    /// The port to redirect to. Defaults to the well-known port of `scheme` if that is set, or else
    /// to the listener's port.
    pub port: Option<u16>,
    /// The response's status code. Defaults to 302.
    pub status_code: Option<u16>,
}

/// A `URLRewrite` filter, which changes the host and path that the backend sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct UrlRewriteFilter {
    /// The new `Host` header.
    pub hostname: Option<String>,
    /// The change to the path.
    pub path: Option<PathModifier>,
}

/// A change to the request path, for a redirect or a rewrite.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathModifier {
    /// `ReplaceFullPath` or `ReplacePrefixMatch`.
    pub r#type: String,
    /// The new path.
    pub replace_full_path: Option<String>,
    /// The replacement for the prefix that the rule matched.
    pub replace_prefix_match: Option<String>,
}

/// A `RequestMirror` filter, which copies requests to another backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MirrorFilter {
    /// The backend that receives the copies.
    pub backend_ref: BackendReference,
    /// The percentage of requests to mirror. If `None`, `fraction` applies.
    pub percent: Option<u32>,
    /// The fraction of requests to mirror. If both this field and `percent` are `None`, all
    /// requests are mirrored.
    pub fraction: Option<Fraction>,
}

/// The fraction of requests that a filter mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Fraction {
    /// The numerator.
    pub numerator: u32,
    /// The denominator. Defaults to 100.
    pub denominator: Option<u32>,
}

/// A route's reference to a backend, normally a Service port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct BackendReference {
    /// The backend's API group. Defaults to the core group.
    pub group: Option<String>,
    /// The backend's kind. Defaults to `Service`.
    pub kind: Option<String>,
    /// The backend's namespace. Defaults to the route's.
    pub namespace: Option<String>,
    /// The backend's name.
    pub name: String,
    /// The Service port number.
    pub port: Option<u16>,
    /// The backend's share of the requests, relative to the rule's other backends. Defaults to 1.
    pub weight: Option<u32>,
    /// The filters applied only to this backend's requests.
    pub filters: Vec<RouteFilter>,
}

/// The timeouts of an `HTTPRoute` rule, as durations such as `500ms` or `1m30s`. Zero disables a
/// timeout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteTimeouts {
    /// The timeout for the whole response to the client.
    pub request: Option<String>,
    /// The timeout for one request to a backend.
    pub backend_request: Option<String>,
}

/// A rule of a `GRPCRoute`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GrpcRule {
    /// The gRPC call matches of this rule. The rule applies if any of them matches, and an empty
    /// list matches every call.
    pub matches: Vec<GrpcMatch>,
    /// The filters applied to matching calls.
    pub filters: Vec<RouteFilter>,
    /// The backends that receive matching calls.
    pub backend_refs: Vec<BackendReference>,
    /// The session persistence settings, as raw JSON.
    pub session_persistence: Option<Value>,
}

/// A match on gRPC calls. All of its conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct GrpcMatch {
    /// The service and method to match, or `None` for any.
    pub method: Option<GrpcMethod>,
    /// The headers to match.
    pub headers: Vec<ValueMatch>,
}

/// A match on the gRPC service and method.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct GrpcMethod {
    /// `Exact`, the default, or `RegularExpression`.
    pub r#type: Option<String>,
    /// The gRPC service name, or `None` for any service.
    pub service: Option<String>,
    /// The method name, or `None` for any method.
    pub method: Option<String>,
}

/// A rule of a `TLSRoute`, `TCPRoute` or `UDPRoute`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StreamRule {
    /// The backends that receive the traffic.
    pub backend_refs: Vec<BackendReference>,
}
