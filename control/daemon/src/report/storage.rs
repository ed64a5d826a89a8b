//! Reports the files that the agent cannot reload or write.

use std::io;
use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};
use viaduct_mounts::state_files;

use super::ReportView;
use crate::problem::{NodeProblem, Subject};

pub(super) fn problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let rejected = view.state.reload_errors.iter().map(|text| {
        let fix = "the previous settings stay in effect; correct the file and send SIGHUP again, or \
                   restart the agent if the change needs that";
        NodeProblem::minor(Subject::Entry, text.clone(), Some(fix.to_owned()))
    });
    rejected.chain(unwritable(view)).collect()
}

/// Reports the failed writes, and the directories in which the next write would fail.
fn unwritable(view: &ReportView<'_>) -> Option<NodeProblem> {
    let config = view.config();
    let mut all = state_files::failures();
    let of_gossip = config.gossip.iter().map(|it| &it.state);
    for directory in of_gossip.chain([&config.runtime.directory]) {
        all.extend(obstacle(directory).map(|it| (directory.clone(), it.to_string())));
    }
    let texts: Vec<_> = (all.iter())
        .map(|(path, why)| format!("{}: {why}", path.display()))
        .collect();
    (!texts.is_empty()).then(|| {
        let text = format!(
            "a restart would lose state: cannot write {}",
            texts.join("; ")
        );
        let fix = "free disk space, and make the directory writable; Viaduct keeps retrying";
        NodeProblem::minor(Subject::Entry, text, Some(fix.to_owned()))
            .with_key("state files".to_owned())
    })
}

fn obstacle(directory: &Path) -> Option<io::ErrorKind> {
    let status = statvfs(directory).ok()?;
    if status.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Some(io::ErrorKind::ReadOnlyFilesystem);
    }
    // A filesystem without a limit reports a total of zero.
    let is_full = (status.f_blocks > 0 && status.f_bavail == 0)
        || (status.f_files > 0 && status.f_favail == 0);
    is_full.then_some(io::ErrorKind::StorageFull)
}
