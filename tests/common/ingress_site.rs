//! An ingress test topology on one namespace's loopback interface, with curl as the client and
//! Python servers as backends.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::{Namespace, PYTHON, Process, Testbed, ingress, run_ok, script, wait_for};

/// The HTTP address on which `viaduct ingress` always listens, even without Gateways.
pub const HTTP: &str = "http://127.0.0.1:7080";

/// A running ingress proxy and its backend servers.
pub struct IngressSite {
    // Field order is drop order.
    pub ingress: Process,
    pub servers: Vec<Process>,
    pub namespace: Namespace,
    pub bed: Testbed,
}

impl IngressSite {
    /// Starts a backend at each address in `servers`, and starts the ingress proxy with the
    /// Kubernetes manifests in `objects`. `keys` holds extra lines for the `[ingress]`
    /// configuration table.
    pub fn new(servers: &[&str], objects: &str, keys: &str) -> Self {
        Self::with_environment(servers, objects, keys, &[])
    }

    /// Like [`new`](Self::new), with extra environment variables for the proxy.
    pub fn with_environment(
        servers: &[&str],
        objects: &str,
        keys: &str,
        variables: &[(&str, &Path)],
    ) -> Self {
        let mut bed = Testbed::new();
        let namespace = bed.namespace("web");
        let servers = servers.iter().map(|at| serve(&namespace, at, None));
        let servers = servers.collect();
        bed.manifest("objects.yaml", objects);
        let file = bed.directory.path().join("ingress.toml");
        let (manifests, run) = (bed.manifests(), bed.directory.path().join("run"));
        let config = format!(
            "[node]\nname = \"a\"\n[underlay]\ninterface = \"lo\"\n[runtime]\ndirectory = \"{}\"\n[kubernetes]\nmanifests = \"{}\"\n\
             [metrics]\nlisten = [\"127.0.0.1\"]\n[ingress]\nhttp = 7080\nhttps = 7443\n{keys}\n[[networks]]\nname = \"default\"\nvni = 1\n\
             cluster_prefixes = [\"10.244.0.0/16\"]\npod_prefixes = [\"10.244.1.0/24\"]\n",
            run.display(),
            manifests.display()
        );
        fs::write(&file, config).expect("a configuration");
        ingress();
        let mut command = namespace.command(env!("CARGO_BIN_EXE_viaduct"));
        command.args(["ingress", "run", "--config"]).arg(file);
        command.envs(variables.iter().copied());
        let site = Self {
            ingress: Process::start(command),
            servers,
            namespace,
            bed,
        };
        wait_for("the proxy to respond", || site.curl(&[HTTP]).is_some());
        site
    }

    pub fn directory(&self) -> PathBuf {
        self.bed.directory.path().to_owned()
    }

    pub fn curl(&self, arguments: &[&str]) -> Option<(u16, String)> {
        self.namespace.curl(arguments)
    }

    /// Sends an HTTP request for `host` through the ingress proxy. Returns the request as the
    /// backend received it. If the request reached no backend, returns the HTTP status instead.
    pub fn backend_request(&self, host: &str, url: &str, headers: &[&str]) -> Value {
        let host = format!("Host: {host}");
        let mut arguments = vec!["--path-as-is", "--header", &host];
        arguments.extend(headers.iter().flat_map(|it| ["--header", it]));
        arguments.push(url);
        let (status, body) = self.curl(&arguments).expect("a response");
        serde_json::from_str(&body).unwrap_or_else(|_| json!(status))
    }

    /// Sends a request for `host`. Returns which backend received the request, or the HTTP status
    /// if the request reached no backend.
    pub fn server(&self, host: &str, url: &str, headers: &[&str]) -> Value {
        let mut seen = self.backend_request(host, url, headers);
        match seen.get_mut("server") {
            Some(server) => server.take(),
            None => seen,
        }
    }

    /// Sends raw messages from the address `from` to [`HTTP`], and returns the responses. Each
    /// character in these strings stands for one byte on the wire.
    pub fn raw(&self, from: &str, messages: &[&str]) -> Vec<String> {
        let words = format!("each {from}");
        let mut client = self.namespace.start_script("http_wire.py", &words);
        let exchange = |message| {
            client.write(&format!("{}\n", json!(message)));
            serde_json::from_str(&client.line()).expect("a string")
        };
        messages.iter().map(exchange).collect()
    }

    /// Starts an HTTPS backend on port 9443 of `address`.
    pub fn serve_https(&mut self, address: &str, certificate: &[String; 2]) {
        let server = serve(&self.namespace, address, Some(certificate));
        self.servers.push(server);
    }

    pub fn metrics(&self) -> String {
        let metrics = self.namespace.http("http://127.0.0.1:7953/metrics", &[]);
        metrics.expect("a response").1
    }

    /// Creates a self-signed certificate for `host`, and the Secret `shop/NAME` that holds it.
    /// Returns the paths of the certificate and key.
    pub fn certificate(&self, name: &str, host: &str) -> [String; 2] {
        let file = |ending| self.directory().join(format!("{name}.{ending}"));
        let (key, chain) = (file("key"), file("crt"));
        let mut command = Command::new("openssl");
        command.args(["req", "-x509", "-newkey", "ec", "-nodes", "-days", "2"]);
        command.args(["-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj"]);
        command.args(["/CN=test", "-addext", &format!("subjectAltName=DNS:{host}")]);
        command.arg("-keyout").arg(&key).arg("-out").arg(&chain);
        run_ok(command.stderr(Stdio::null()));
        let read = |path| fs::read_to_string(path).expect("a file");
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": { "name": name, "namespace": "shop" },
            "stringData": { "tls.crt": read(&chain), "tls.key": read(&key) },
        });
        self.bed
            .manifest(&format!("{name}.json"), &secret.to_string());
        [chain, key].map(|it| it.to_string_lossy().into_owned())
    }
}

/// Starts a backend: HTTP on port 9000, or HTTPS on port 9443 if given a certificate and key.
fn serve(at: &Namespace, address: &str, certificate: Option<&[String; 2]>) -> Process {
    let mut command = at.command(PYTHON);
    let port = certificate.map_or("9000", |_| "9443");
    command.arg(script("web.py")).args([address, port]);
    command.args(certificate.into_iter().flatten());
    let mut server = Process::start(command);
    assert_eq!(server.line(), "ready");
    server
}
