use super::*;

fn site(paths: &[(&str, bool)]) -> VirtualHost {
    let mut site = VirtualHost::default();
    for (path, exact) in paths {
        let rule = RoutingRule {
            path: (*path).into(),
            exact: *exact,
            ..RoutingRule::default()
        };
        site.try_add(Arc::new(rule)).expect("it is new");
    }
    site
}

fn get_request<'a>(path: &'a str, headers: &'a HeaderMap) -> RequestView<'a> {
    RequestView {
        host: "",
        path,
        query: b"",
        method: &Method::GET,
        headers,
    }
}

fn find<'a>(site: &'a VirtualHost, path: &str) -> Option<&'a RoutingRule> {
    site.find(
        &get_request(path, &HeaderMap::new()),
        &|_| true,
        Protection::Open,
    )
    .map(|it| &**it)
}

/// Checks that paths match as in the examples of the Kubernetes documentation on Ingress path
/// types.
#[test]
fn paths_match_as_documented() {
    for (path, exact, request, matches) in [
        ("/", false, "/a/b", true),
        ("/foo", true, "/foo", true),
        ("/foo", true, "/bar", false),
        ("/foo", true, "/foo/", false),
        ("/foo/", true, "/foo", false),
        ("/foo", false, "/foo/", true),
        ("/foo/", false, "/foo", true),
        ("/foo/", false, "/foo/", true),
        ("/aaa/bb", false, "/aaa/bbb", false),
        ("/aaa/bbb", false, "/aaa/bbb", true),
        ("/aaa/bbb/", false, "/aaa/bbb", true),
        ("/aaa/bbb", false, "/aaa/bbb/", true),
        ("/aaa/bbb", false, "/aaa/bbb/ccc", true),
        ("/aaa/bbb", false, "/aaa/bbbxyz", false),
    ] {
        let found = find(&site(&[(path, exact)]), request).is_some();
        assert_eq!(found, matches, "{path} exact={exact}: {request}");
    }
}

#[test]
fn the_most_specific_path_wins() {
    let site = site(&[
        ("/", false),
        ("/aaa", false),
        ("/aaa/b", false),
        ("/aaa", true),
    ]);
    let find = |path| find(&site, path).expect("a rule");
    for (request, path) in [
        ("/aaa/b/c/d/e", "/aaa/b"),
        ("/aaa/c", "/aaa"),
        ("/ccc", "/"),
        ("/", "/"),
    ] {
        assert_eq!(&*find(request).path, path, "{request}");
    }
    assert!(find("/aaa").exact);
    let long = "/aaa".repeat(1 << 20);
    assert_eq!(&*find(&long).path, "/aaa");
}

#[test]
fn precedence_is_by_path_then_by_conditions() {
    let mut site = VirtualHost::default();
    let with = |path: &str, method: Option<Method>, headers: &[(&'static str, &str)]| {
        let headers = headers.iter();
        let headers = headers.map(|(name, value)| {
            (
                HeaderName::from_static(name),
                ValuePattern::Exact((*value).to_owned()),
            )
        });
        Arc::new(RoutingRule {
            path: path.into(),
            conditions: MatchConditions {
                method,
                headers: headers.collect(),
                parameters: Vec::new(),
            },
            ..RoutingRule::default()
        })
    };
    let (one, two) = (("version", "one"), ("color", "red"));
    for rule in [
        with("/", None, &[]),
        with("/", None, &[one]),
        with("/", None, &[one, two]),
        with("/", Some(Method::GET), &[]),
        with("/long", None, &[two]),
    ] {
        site.add(rule);
    }
    let find = |path, method: Method, names: &[&'static str]| {
        let all = [("version", "one"), ("color", "red")];
        let all = all.iter().filter(|(name, _)| names.contains(name));
        let pair = |(name, value): &(&'static str, &'static str)| {
            let value = http::HeaderValue::from_static(value);
            (HeaderName::from_static(name), value)
        };
        let headers: HeaderMap = all.map(pair).collect();
        let asked = RequestView {
            method: &method,
            ..get_request(path, &headers)
        };
        let rule = site
            .find(&asked, &|_| true, Protection::Open)
            .expect("a rule");
        format!("{} {}", rule.path, rule.conditions)
    };
    let both = ["version", "color"];
    assert_eq!(find("/", Method::GET, &both), "/ GET");
    assert_eq!(find("/", Method::PUT, &both), "/ version: one, color: red");
    assert_eq!(find("/", Method::PUT, &["version"]), "/ version: one");
    assert_eq!(find("/long/a", Method::GET, &both), "/long color: red");
    assert_eq!(find("/long/a", Method::PUT, &[]), "/ ");
}
