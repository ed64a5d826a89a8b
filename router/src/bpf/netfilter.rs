//! Attaches netfilter programs as pinned links.

use std::error::Error;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use libbpf_rs::{NetfilterOpts, Object};

use crate::pins::pins_with_prefix;

/// The hook priorities to try, all before SNAT. A program cannot share its priority, or be replaced
/// in its link. So a new agent attaches beside the previous agent's program, and then removes that.
const PRIORITIES: Range<i32> = -299..-283;

/// A netfilter program at one hook, with a pinned link for each address family.
pub(crate) struct NetfilterLinks {
    /// `None` if the program is not wanted.
    program: Option<Object>,
    hook: i32,
    /// The start of the pins' names.
    prefix: String,
    pins: Vec<(i32, Option<PathBuf>)>,
}

impl NetfilterLinks {
    pub(crate) fn new(
        program: Option<Object>,
        hook: i32,
        families: &[i32],
        prefix: String,
    ) -> Self {
        Self {
            program,
            hook,
            prefix,
            pins: families.iter().map(|it| (*it, None)).collect(),
        }
    }

    /// Attaches the program where it is missing, and then removes a previous agent's links.
    pub(crate) fn attach(&mut self, directory: &Path) -> Result<(), Box<dyn Error>> {
        let prefix = &self.prefix;
        for (family, pin) in &mut self.pins {
            let program = self.program.as_mut().and_then(|it| it.progs_mut().next());
            let Some(program) = program.filter(|_| !pin.as_deref().is_some_and(Path::exists))
            else {
                continue;
            };
            let mut result = Ok(());
            for priority in PRIORITIES {
                let path = directory.join(format!("{prefix}{family}{priority}"));
                let link = program.attach_netfilter_with_opts(NetfilterOpts {
                    protocol_family: *family,
                    hooknum: self.hook,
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
        let mut stale = pins_with_prefix(directory, prefix)?;
        stale.retain(|it| !self.pins.iter().any(|(_, own)| own.as_ref() == Some(it)));
        Ok(stale.iter().try_for_each(fs::remove_file)?)
    }
}
