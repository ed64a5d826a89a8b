//! Tests of ingress-nginx's snippets, forward authentication and extra annotations.

use super::annotations::{
    NEXT, NGINX, annotated, annotated_rule, expect, has_problem, start, start_python, start_with,
    with_snippet,
};
use super::{routes, service};

/// A server on port 9001 that approves any cookie, and returns three request headers as the user.
const PORTAL: &str = "import http.server
class Portal(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers['cookie'] else 401)
        names = 'x-forwarded-method', 'x-forwarded-host', 'x-real-ip'
        self.send_header('remote-user', ' '.join(str(self.headers[it]) for it in names))
        self.end_headers()
server = http.server.HTTPServer(('0.0.0.0', 9001), Portal)
print('ready', flush=True)
server.serve_forever()";

#[test]
fn a_redirect_needs_no_path_and_no_backend() {
    let redirect = "permanent-redirect=https://new/";
    let site = start(&[
        annotated("a", redirect).replace("http: {", "# "),
        annotated_rule("b", ("b", "/", "missing"), redirect),
    ]);
    expect(
        &site,
        &[("a/x", &[], 301, "https://new/"), ("b/", &[], 301, "")],
    );
    assert!(routes(&site).problems.is_empty());
}

#[test]
fn snippets_set_and_clear_headers() {
    let snippet = r#"more_set_headers "X-Frame-Options: DENY" 'Policy: a; b #c'; # deny all;
        add_header Success $req_id; add_header Always "\"$host\"" always;
        proxy_hide_header Server; more_clear_input_headers Accept;
        proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";
        proxy_set_header Target $service_name.$namespace:$service_port/$remote_addr;"#;
    let site = start(&[
        with_snippet(&annotated("a", ""), "configuration", snippet),
        with_snippet(&annotated("b", ""), "server", "more_clear_headers Server;"),
        annotated_rule("c", ("b", "/c", "web"), "proxy-buffer-size=8k"),
    ]);
    expect(
        &site,
        &[
            ("a/", &[], 200, "x-frame-options: deny\r"),
            ("a/", &[], 200, "policy: a; b #c\r"),
            ("a/", &[], 200, "success: "),
            ("a/", &["-X", "DELETE"], 501, "!success: "),
            ("a/", &["-X", "DELETE"], 501, "always: \"a\"\r"),
            ("a/", &[], 200, "web.shop:80/127.0.0.1"),
            ("a/", &[], 200, "!accept"),
            ("a/", &[], 200, "!server: "),
            ("b/c", &[], 200, "!server: "),
            ("plain/", &[], 200, "server: "),
        ],
    );
    assert!(routes(&site).problems.is_empty());
}

#[test]
fn the_annotations_of_authelia_and_authentik_work() {
    let options = "auth-url=http://198.51.100.1:9001/ auth-signin=https://login?rm=$request_method \
                   auth-method=GET auth-response-headers=Set-Cookie,Remote-User";
    let snippet = "proxy_set_header X-Forwarded-Method $request_method;
                   proxy_set_header X-Forwarded-Host $http_host;";
    let mut site = start(&[with_snippet(&annotated("a", options), "auth", snippet)]);
    start_python(&mut site, PORTAL);
    let hop = "X-Forwarded-For: 192.0.2.7";
    let user = ["-ba=b", "-dx", "--interface", "127.0.0.9", "-H", hop];
    expect(
        &site,
        &[
            ("a/", &["-dx"], 302, "https://login?rm=post&rd=http://a"),
            ("a/", &user, 200, "post a 192.0.2.7"),
        ],
    );
}

#[test]
fn extra_annotations_and_the_old_prefix_need_their_settings() {
    let objects = [
        annotated(
            "a",
            "upstream-vhost=inner x-forwarded-prefix=/outer rewrite-target=/b",
        ),
        annotated("b", "from-to-www-redirect=true"),
        annotated("www.c", "from-to-www-redirect=true"),
        annotated("old", "rewrite-target=/new").replace("nginx.", ""),
        annotated("errors", "custom-http-errors=501 default-backend=next"),
        annotated_rule("idle", ("idle", "/", "idle"), "default-backend=next"),
        service("idle", &[]),
    ];
    let [off, on] = ["", NGINX].map(|keys| start_with(keys, &objects));
    for (target, method, [without, with], text) in [
        ("a/", "GET", [200, 200], r#""host": "inner""#),
        ("a/", "GET", [200, 200], r#"prefix": "/outer""#),
        ("www.b/x?y", "GET", [404, 308], "location: http://b/x?y\r"),
        ("c/", "GET", [404, 308], "location: http://www.c/\r"),
        ("old/", "GET", [200, 200], "/new"),
        ("errors/x", "DELETE", [501, 200], r#"x-code": "501""#),
        ("errors/x", "DELETE", [501, 200], NEXT),
        ("idle/", "GET", [503, 200], NEXT),
    ] {
        expect(
            &off,
            &[(target, &["-X", method], without, &format!("!{text}"))],
        );
        expect(&on, &[(target, &["-X", method], with, text)]);
    }
    assert!(has_problem(&off, "`extra_annotations` is off"));
    assert!(routes(&on).problems.is_empty());
}
