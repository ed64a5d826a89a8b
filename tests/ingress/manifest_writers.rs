//! Checks that a manifest's writer is detected without a lease.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{chown, symlink};
use std::time::SystemTime;

use super::annotations::WEB;
use super::restart::restart_under;
use super::{ingress, routes, server, service, site};
use crate::common::wait_for;

/// The files belong to another user, and the proxy lacks `CAP_LEASE`.
#[test]
fn a_half_written_file_has_no_effect_without_a_lease() {
    let mut site = site(&[WEB], &service("web", &[WEB]), "");
    let object = |host: &str| ingress(host, &[(host, "/", "web")], "");
    let manifests = site.bed.manifests();
    let files = [
        ("plain", manifests.join("plain.yaml")),
        ("linked", site.directory().join("target")),
    ];
    for (host, path) in &files {
        fs::write(path, object(host)).expect("a file");
        chown(path, Some(65534), None).expect("an owner");
    }
    symlink(&files[1].1, manifests.join("linked.yaml")).expect("a link");
    let empty = manifests.join("empty.yaml");
    let aged = File::create(&empty).and_then(|it| it.set_modified(SystemTime::UNIX_EPOCH));
    aged.expect("a file");
    chown(empty, Some(65534), None).expect("an owner");
    let _ = restart_under(
        &mut site,
        &["setpriv", "--bounding-set=-lease", "--inh-caps=-lease"],
    );
    let unfinished = || {
        let problems = routes(&site).source_problems.into_iter();
        problems.filter(|it| it.contains("being written")).count()
    };
    assert_eq!(unfinished(), 0, "an old, empty file is complete");

    // The first file stays empty, and the second has a valid beginning.
    let mut writers = files.map(|(_, path)| File::create(path).expect("a file"));
    writers[1]
        .write_all(object("new").as_bytes())
        .expect("written");
    wait_for("both writers to be reported", || {
        let served = ["plain", "linked"].map(|it| server(&site, it, "/"));
        assert_eq!(served, [WEB, WEB]);
        unfinished() == 2
    });
    assert_eq!(server(&site, "new", "/"), 404);
    drop(writers);
    wait_for("the closed files", || {
        server(&site, "plain", "/") == 404 && server(&site, "new", "/") == WEB
    });
}
