//! Recorded CNI calls. During an upgrade, the plugin and the agent can be of different releases.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

use rustix::net::{
    RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recvmsg,
    sendmsg,
};
use serde_json::Value;

use super::agent::{CompatAgent, open};
use super::fixtures::Release;
use super::json::{assert_kept, losses, parse, string};
use crate::common::{Process, Testbed, plugin, run_ok, wait_for};

/// The JSON fields that hold error text. Releases are free to change that text, but must keep the
/// error code.
const MESSAGES: &[&str] = &["error", "msg"];

/// Sends the recorded requests of an old release's CNI plugin to the current agent, and compares
/// the replies with the recorded ones.
pub(super) fn old_plugin(release: &Release) {
    let mut agent = CompatAgent::prepare(release, "node-a");
    // An old plugin runs on an upgraded node, which needs no peer for the prefixes that it has held.
    agent.install("claims", release.text("node-a/node-a.claims"));
    agent.start();
    let mut containers = BTreeMap::new();
    for file in release.files("cni/call-") {
        let call = release.json(&file);
        let id = string(&call["environment"]["CNI_CONTAINERID"]);
        let namespace = containers
            .entry(id.to_owned())
            .or_insert_with(|| open(&agent.bed.namespace(id)));
        let namespace = (call["descriptors"] == 1).then_some(&*namespace);
        let reply = exchange(&agent.file("sock"), string(&call["request"]), namespace);
        let losses = losses(&file, &parse(string(&call["reply"])), &reply, MESSAGES);
        assert!(losses.is_empty(), "{losses:#?} in {reply}");
    }
    // The checkpoint shows the parts of a request that the reply does not echo.
    let containers = |text: &str| -> Value {
        let mut checkpoint = parse(text.lines().next().expect("a line"));
        let commands = checkpoint["commands"].as_array_mut().expect("commands");
        commands.retain(|it| it["container"].is_object());
        checkpoint["commands"].take()
    };
    let recorded = containers(&release.text("node-a/node-a.commands"));
    let written = containers(&fs::read_to_string(agent.file("commands")).expect("a file"));
    let losses = losses(".commands", &recorded, &written, &["device", "cookie"]);
    assert!(losses.is_empty(), "{losses:#?}");
}

pub(super) fn exchange(socket: &Path, request: &str, namespace: Option<&File>) -> Value {
    let stream = UnixStream::connect(socket).expect("the control socket");
    let descriptors: Vec<_> = namespace.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    }
    let data = [IoSlice::new(request.as_bytes())];
    let sent = sendmsg(&stream, &data, &mut ancillary, SendFlags::empty());
    assert_eq!(sent, Ok(request.len()));
    let mut reply = String::new();
    let read = BufReader::new(stream).read_line(&mut reply);
    read.expect("a reply");
    parse(&reply)
}

/// Runs the current CNI plugin on recorded input from a container runtime. A mock socket responds
/// with the recorded replies of the old release's agent.
pub(super) fn old_agent(release: &Release) {
    let mut bed = Testbed::new();
    let (host, container) = (bed.namespace("host"), bed.namespace("container"));
    let directory = bed.directory.path();
    let listener = UnixListener::bind(directory.join("node-a.sock")).expect("a socket");
    listener.set_nonblocking(true).expect("a socket");
    for file in release.files("cni/call-") {
        let text = release.text(&file);
        let netns = parse(&text)["environment"]["CNI_NETNS"].take();
        let text = text.replace(string(&netns), &format!("/run/netns/{}", container.name));
        let mut call = parse(&text);
        call["stdin"]["directory"] = directory.to_str().into();
        let stdin = directory.join("stdin");
        fs::write(&stdin, call["stdin"].to_string()).expect("a file");
        let mut command = host.command(plugin().to_str().expect("a path"));
        for (name, value) in call["environment"].as_object().expect("variables") {
            command.env(name, string(value));
        }
        command.stdin(File::open(stdin).expect("a file"));
        let mut process = Process::start(command);

        let (mut stream, request, descriptors) = accept(&listener);
        assert_kept(&file, &parse(string(&call["request"])), &request);
        assert_eq!(call["descriptors"], descriptors, "{file}");
        let sent = stream.write_all(string(&call["reply"]).as_bytes());
        sent.expect("the plugin reads");
        let (stdout, status) = process.finish();
        assert_eq!(call["exit_code"], status.code().expect("a code"), "{file}");
        let stdout = parse(if stdout.is_empty() { "null" } else { &stdout });
        assert_kept(&file, &call["stdout"], &stdout);
    }
    assert_conflist_recognised(release, directory);
}

/// Accepts a connection from the CNI plugin. Returns the connection, the request, and the number of
/// file descriptors passed with the request.
fn accept(listener: &UnixListener) -> (UnixStream, Value, usize) {
    let mut accepted = None;
    wait_for("the plugin to connect", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let (stream, _) = accepted.expect("a connection");
    let mut buffer = [0; 8192];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut data = [IoSliceMut::new(&mut buffer)];
    let received = recvmsg(&stream, &mut data, &mut ancillary, RecvFlags::CMSG_CLOEXEC);
    let length = received.expect("a request").bytes;
    let request = parse(&String::from_utf8_lossy(&buffer[..length]));
    (stream, request, ancillary.drain().count())
}

/// Checks that `viaduct uninstall-cni` still recognises and removes the conflist file of an earlier
/// release. The other tests use only the plugin entry in that file.
fn assert_conflist_recognised(release: &Release, directory: &Path) {
    let conflist = directory.join("05-viaduct.conflist");
    fs::copy(release.path("cni/05-viaduct.conflist"), &conflist).expect("a copy");
    run_ok(
        Command::new(env!("CARGO_BIN_EXE_viaduct"))
            .args(["uninstall-cni", "--conf-dir"])
            .arg(directory)
            .arg("--bin-dir")
            .arg(directory),
    );
    assert!(!conflist.exists());
}
