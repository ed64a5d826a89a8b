//! Attaches the netfilter program that drops what would evade required encryption
//! (`router/bpf/encryption/confinement.bpf.c`).

use std::error::Error;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use libbpf_rs::{NF_INET_POST_ROUTING, NFPROTO_IPV4, NFPROTO_IPV6, NetfilterOpts, Object};

use crate::pins::{ENCRYPTION_LINK, pins_with_prefix};

/// The hook priorities to try, all before SNAT. A program cannot share its priority, or be replaced
/// in its link. So a new agent attaches beside the previous agent's program, and then removes that.
const PRIORITIES: Range<i32> = -299..-283;

/// The program's pinned links, one per address family.
pub(super) struct Confinement {
    /// `None` unless encryption is required.
    program: Option<Object>,
    pins: [Option<PathBuf>; 2],
}

impl Confinement {
    pub(super) const fn new(program: Option<Object>) -> Self {
        Self {
            program,
            pins: [None, None],
        }
    }

    /// Attaches the program where it is missing, and then removes a previous agent's links.
    pub(super) fn attach(&mut self, directory: &Path) -> Result<(), Box<dyn Error>> {
        let prefix = format!("{ENCRYPTION_LINK}confinement-");
        for (family, pin) in [NFPROTO_IPV4, NFPROTO_IPV6].into_iter().zip(&mut self.pins) {
            let program = self.program.as_mut().and_then(|it| it.progs_mut().next());
            let Some(program) = program.filter(|_| !pin.as_deref().is_some_and(Path::exists))
            else {
                continue;
            };
            let mut result = Ok(());
            for priority in PRIORITIES {
                let path = directory.join(format!("{prefix}{family}{priority}"));
                let link = program.attach_netfilter_with_opts(NetfilterOpts {
                    protocol_family: family,
                    hooknum: NF_INET_POST_ROUTING,
                    priority,
                    ..NetfilterOpts::default()
                });
                result = link.and_then(|mut link| link.pin(&path));
                if result.is_ok() {
                    *pin = Some(path);
                    break;
                }
            }
            result?;
        }
        let mut stale = pins_with_prefix(directory, &prefix)?;
        stale.retain(|it| !self.pins.iter().flatten().any(|own| own == it));
        Ok(stale.iter().try_for_each(fs::remove_file)?)
    }
}
