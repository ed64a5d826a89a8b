//! Compiles the paths and the default backend of an Ingress into routing rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use viaduct_model::PathRule;

use super::annotations;
use super::canaries::Canaries;
use super::host_protections::HostProtections;
use super::ownership::HostOwners;
use super::source::{IngressSource, name_of};
use crate::annotated::template::{Template, escape};
use crate::compile::Compilation;
use crate::matching::pattern::Pattern;
use crate::matching::request;
use crate::table::action::RuleAction;
use crate::table::restrictions::{DenialScope, Restrictions};
use crate::table::{ListenerRoutes, RoutingRule, VirtualHost};

/// The effects of Ingresses on the paths of other Ingresses.
pub(super) struct Neighbours<'a> {
    pub(super) canaries: Canaries<'a>,
    /// For each host, the namespaces in which its paths are regular expressions.
    regex_hosts: BTreeMap<Option<&'a str>, BTreeSet<&'a str>>,
    pub(super) protections: HostProtections<'a>,
    /// The paths that the owners of shared hosts serve, each with its oldest Ingress.
    owners_paths: BTreeMap<PathKey<'a>, &'a IngressSource<'a>>,
}

/// The name of a host, a path and whether it is exact.
type PathKey<'a> = (String, &'a str, bool);

fn path_key<'a>(host: Option<&str>, path: &'a PathRule) -> PathKey<'a> {
    let text = if path.exact {
        text_of(path)
    } else {
        path.path.trim_end_matches('/')
    };
    (name_of(host), text, path.exact)
}

impl<'a> Neighbours<'a> {
    /// Returns whether ingress-nginx takes the paths of `host` for regular expressions.
    pub(super) fn has_regexes(&self, host: Option<&'a str>) -> bool {
        self.regex_hosts.contains_key(&host)
    }

    /// Returns the Ingress of the host's owner that has the same path, if `namespace` is a guest.
    fn owners_ingress(
        &self,
        namespace: &str,
        host: Option<&str>,
        path: &'a PathRule,
    ) -> Option<Arc<str>> {
        let paths = Some(&self.owners_paths).filter(|it| !it.is_empty())?;
        let owner = paths.get(&path_key(host, path))?;
        (*owner.object.name.namespace != *namespace).then(|| Arc::clone(&owner.name))
    }

    pub(super) fn new(
        sources: &'a [IngressSource<'a>],
        canaries: &'a [IngressSource<'a>],
        owners: &HostOwners<'_>,
    ) -> Self {
        let mut owners_paths = BTreeMap::new();
        for source in sources {
            let has_guests = |name: &str| owners.has_guests(name, &source.object.name.namespace);
            if source.claims.iter().any(|it| has_guests(it)) {
                let keys = source.paths().map(|(_, host, path)| path_key(host, path));
                for key in keys.filter(|(name, ..)| has_guests(name)) {
                    owners_paths.entry(key).or_insert(source);
                }
            }
        }
        let mut regex_hosts = BTreeMap::<_, BTreeSet<_>>::new();
        for source in sources.iter().filter(|it| !it.nginx.outcomes.is_empty()) {
            let namespace = &*source.object.name.namespace;
            let paths = source
                .paths()
                .filter(|it| source.nginx.is_regex(text_of(it.2)));
            for (_, host, _) in paths {
                regex_hosts.entry(host).or_default().insert(namespace);
            }
        }
        Self {
            canaries: Canaries::new(canaries),
            regex_hosts,
            protections: HostProtections::new(sources),
            owners_paths,
        }
    }
}

pub(super) fn text_of(path: &PathRule) -> &str {
    if path.path.is_empty() {
        "/"
    } else {
        &path.path
    }
}

/// Returns the action of `path`, without its backends and the protections of its host.
pub(super) fn new_action(
    source: &IngressSource<'_>,
    path: &str,
    restrictions: &Arc<Restrictions>,
) -> RuleAction {
    let is_annotated = source.nginx.has_defaults || !source.nginx.outcomes.is_empty();
    let annotated = is_annotated.then(|| Box::new(source.nginx.rule(path)));
    RuleAction {
        restrictions: Arc::clone(restrictions),
        cors: source.nginx.cors.clone(),
        retry: source.nginx.retry.clone(),
        annotated,
        ..RuleAction::default()
    }
}

impl Compilation<'_> {
    /// Adds the paths in an Ingress's `spec.rules` to the routing table.
    pub(super) fn add_paths<'a>(
        &mut self,
        source: &'a IngressSource<'a>,
        restrictions: &Arc<Restrictions>,
        neighbours: &mut Neighbours<'a>,
        to: &mut ListenerRoutes,
    ) {
        let namespace = &*source.object.name.namespace;
        for (field, host, path) in source.paths() {
            let text = text_of(path);
            let mut action = new_action(source, text, restrictions);
            self.protect_for_host(&mut neighbours.protections, (source, host), &mut action);
            if !self.set_backend(source, &format!("{field}.backend"), path, &mut action) {
                continue;
            }
            self.add_canary(&mut neighbours.canaries, (source, host, path), &mut action);
            let regex_namespaces = neighbours.regex_hosts.get(&host);
            let is_regex_host = regex_namespaces.is_some_and(|it| it.contains(namespace));
            // ingress-nginx also honours other namespaces, and other annotation prefixes. Only a
            // protected path needs to match as widely.
            let is_regex_in_nginx =
                regex_namespaces.is_some() || annotations::uses_regex(&source.ingress.annotations);
            let is_denied = action.restrictions.denied_by().is_some();
            let is_widened = is_regex_in_nginx && action.can_refuse() && !is_denied;
            let is_regex =
                source.nginx.is_regex(text) || (!path.exact && (is_regex_host || is_widened));
            let is_like_nginx = self.options.behavior.nginx_paths && !is_regex && !path.exact;
            if is_like_nginx && text != "/" && text.ends_with('/') {
                let location = Template::parse("$scheme://$http_host$uri/$is_args$args");
                action.annotated.get_or_insert_default().slash_redirect =
                    location.ok().map(|it| (301, it));
            }
            let is_string = is_like_nginx && path.implementation_specific && !text.ends_with('/');
            let rule = RoutingRule {
                source: Arc::clone(&source.name),
                path: text.into(),
                exact: path.exact && !is_regex,
                yields: (is_string || action.is_protected()) && !action.can_refuse(),
                action: Arc::new(action),
                ..RoutingRule::default()
            };
            // Other controllers match such a path as a string: `/admin` covers `/admin.php`.
            let is_loose = is_regex_in_nginx || path.implementation_specific;
            let prefix = if is_denied {
                regex_prefix(text).or(is_loose.then_some(text))
            } else {
                // Another Ingress must not stop a literal path, such as `/a+b`, from matching.
                (is_loose && !source.nginx.is_regex(text) && rule.is_protected()).then_some(text)
            };
            if let Some(prefix) = prefix {
                to.site(host).protect_prefix(prefix, Arc::new(rule.clone()));
            }
            let Some(rule) = self.with_match(source, &field, (rule, is_regex), to.site(host))
            else {
                continue;
            };
            let rule = Arc::new(rule);
            let other = neighbours
                .owners_ingress(namespace, host, path)
                .or_else(|| {
                    let other = to.site(host).try_add(Arc::clone(&rule)).err()?;
                    Some(Arc::clone(&other.source))
                });
            if let Some(other) = other {
                let (host, text) = (host.unwrap_or("*"), &rule.path);
                self.output.problems.push(source.problem(
                    field,
                    format!("Ingress {other} already serves host {host:?} and path {text:?}"),
                    "the path is ignored",
                    "remove one of the two paths",
                ));
                continue;
            }
            self.add_passthrough(source, &rule, to.site(host));
            if is_string && !rule.is_protected() {
                to.site(host).add_string_prefix(rule);
            }
        }
        self.add_app_root(source, restrictions, &mut neighbours.protections, to);
    }

    /// Compiles or normalizes the path of `rule`. Returns `None` if the path is invalid.
    fn with_match(
        &mut self,
        source: &IngressSource<'_>,
        field: &str,
        (mut rule, is_regex): (RoutingRule, bool),
        site: &mut VirtualHost,
    ) -> Option<RoutingRule> {
        let (text, mut effect) = (rule.path.clone(), "the path is ignored");
        let (cause, fix) = if is_regex {
            match encode_regex(&text).and_then(|it| Pattern::start(&it)) {
                Ok(regex) => {
                    return Some(RoutingRule {
                        regex: Some(regex),
                        ..rule
                    });
                }
                Err(cause) => (
                    cause,
                    "use RE2 syntax, without look-around or backreferences",
                ),
            }
        } else if let Ok(path) = request::normalize_path(text.as_bytes()) {
            return Some(RoutingRule {
                path: (*path).into(),
                ..rule
            });
        } else {
            let fix = "start it with a slash, and remove `.` and `..` segments";
            (format!("no request can match the path {text:?}"), fix)
        };
        if is_regex && rule.is_protected() {
            // Its requests must not reach a wider rule.
            effect = "requests that start like the path get 503";
            let denials = vec![(
                DenialScope::All,
                "nginx.ingress.kubernetes.io/use-regex".into(),
            )];
            rule.action = Arc::new(RuleAction {
                restrictions: Arc::new(Restrictions {
                    denials,
                    ..Restrictions::default()
                }),
                ..RuleAction::default()
            });
            site.protect_prefix(regex_prefix(&text).unwrap_or(&text), Arc::new(rule));
        }
        (self.output.problems).push(source.problem(format!("{field}.path"), cause, effect, fix));
        None
    }

    /// Adds a rule that redirects the path `/` of each host to the `app-root`.
    fn add_app_root<'a>(
        &mut self,
        source: &'a IngressSource<'a>,
        restrictions: &Arc<Restrictions>,
        protections: &mut HostProtections<'a>,
        to: &mut ListenerRoutes,
    ) {
        let Some(location) = &source.nginx.app_root else {
            return;
        };
        for host in source.hosts() {
            let mut action = new_action(source, "", restrictions);
            action.annotated.get_or_insert_default().redirect = Some((302, location.clone()));
            self.protect_for_host(protections, (source, host), &mut action);
            let rule = RoutingRule {
                source: Arc::clone(&source.name),
                path: "/".into(),
                exact: true,
                action: Arc::new(action),
                ..RoutingRule::default()
            };
            if let Err(other) = to.site(host).try_add(Arc::new(rule)) {
                let cause = format!("Ingress {} already serves the exact path /", other.source);
                self.report_ignored(source, "nginx.ingress.kubernetes.io/app-root", &cause);
            }
        }
    }

    /// Makes an Ingress's `spec.defaultBackend` the default backend for each host in `hosts`, and
    /// also for the hosts that have no routing rules.
    pub(super) fn add_default<'a>(
        &mut self,
        source: &'a IngressSource<'a>,
        restrictions: &Arc<Restrictions>,
        (hosts, neighbours): (&BTreeSet<&str>, &mut Neighbours<'a>),
        to: &mut ListenerRoutes,
    ) {
        const FIELD: &str = "spec.defaultBackend";
        let Some(default) = &source.ingress.default else {
            return;
        };
        let mut action = new_action(source, "", restrictions);
        if !self.set_backend(source, FIELD, default, &mut action) {
            return;
        }
        self.add_canary(
            &mut neighbours.canaries,
            (source, None, default),
            &mut action,
        );
        let mut claim = |slot: &mut Option<Arc<RoutingRule>>, like: &[Option<&str>], name: &str| {
            if let Some(first) = slot.as_ref().filter(|it| it.source != source.name) {
                let first = &first.source;
                self.output.problems.push(source.problem(
                    FIELD,
                    format!("Ingress {first} already sets the default backend for {name}"),
                    "this one is not used there",
                    "remove one of the two default backends",
                ));
                return;
            }
            let mut action = action.clone();
            for host in like {
                self.protect_for_host(&mut neighbours.protections, (source, *host), &mut action);
            }
            *slot = Some(Arc::new(RoutingRule {
                source: Arc::clone(&source.name),
                action: Arc::new(action),
                ..RoutingRule::default()
            }));
        };
        for host in hosts {
            let slot = &mut to.site(Some(host)).default;
            claim(slot, &[Some(host)], &format!("{host:?}"));
        }
        if source.refused.is_empty() && (hosts.is_empty() || to.default.is_none()) {
            // An unknown host must not give access to the backend of a protected one.
            let named = hosts.iter().copied().map(Some);
            let like: Vec<_> = [None].into_iter().chain(named).collect();
            claim(&mut to.default, &like, "hosts without rules");
        }
    }
}

/// Percent-encodes the spaces and non-ASCII characters of a regular expression, as they are in a
/// normalized path.
fn encode_regex(text: &str) -> Result<String, String> {
    let mut encoded = String::new();
    for it in text.chars() {
        if it.is_ascii_graphic() {
            encoded.push(it);
        } else if encoded.rfind('[') > encoded.rfind(']') {
            return Err(format!("a character class cannot contain {it:?}"));
        } else {
            encoded.extend(["(?:", &escape(it.encode_utf8(&mut [0; 4])), ")"]);
        }
    }
    Ok(encoded)
}

/// If `path` looks like a regular expression, returns the literal prefix that every matching path
/// starts with.
pub(super) fn regex_prefix(path: &str) -> Option<&str> {
    let (literal, rest) = path.split_at(path.find(['(', '[', '{', '*', '+', '?', '|', '$', '\\'])?);
    if rest.starts_with('|') {
        return Some("");
    }
    let mut literal = literal.chars();
    if rest.starts_with(['{', '*', '+', '?']) {
        // The quantifier applies to the last character.
        literal.next_back();
    }
    Some(literal.as_str())
}
