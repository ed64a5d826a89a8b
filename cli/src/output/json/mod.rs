//! The two JSON formats. `--json` prints a reply as the agent sends it. `-o json` gives its fields
//! and enum values the standard names from [`renames`].

pub(crate) mod renames;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

use serde::Serialize;
use serde_json::Value;
use viaduct_api::socket::to_json;

use self::renames::{Rename, Renames};
use super::print::write_json;

/// The renames of the subcommand that this process runs.
static SELECTED: OnceLock<Renames> = OnceLock::new();

/// Selects the renames for this process's subcommand, such as `policy check`.
pub(crate) fn select_command(command: &str) {
    SELECTED.get_or_init(|| renames::of_command(command));
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Format {
    Json,
}

/// The flags that select JSON instead of text.
#[derive(Clone, Copy, Default, clap::Args)]
pub(crate) struct FormatArgs {
    /// Output format, instead of text
    #[arg(short = 'o', long = "output", value_enum, conflicts_with = "json")]
    format: Option<Format>,
    /// Print JSON with the old field names, for existing scripts
    #[arg(long)]
    json: bool,
}

impl FormatArgs {
    /// Returns whether either JSON format is selected.
    pub(crate) fn is_json(self) -> bool {
        self.json || self.format.is_some()
    }

    /// Converts a reply to JSON, with the names of the selected format.
    pub(crate) fn to_json(self, reply: &impl Serialize) -> Value {
        let mut json = to_json(reply);
        if let (Some(Format::Json), Some(renames)) = (self.format, SELECTED.get()) {
            rename(&mut json, renames);
        }
        json
    }

    /// Writes a reply to standard output as indented JSON.
    ///
    /// # Errors
    /// Fails on any write error other than a closed pipe.
    pub(crate) fn write_json(self, reply: &impl Serialize) -> anyhow::Result<()> {
        write_json(&self.to_json(reply))
    }
}

/// Applies `renames` in order to an object, or to each object of an array. It visits only the
/// fields that they name, so labels and other data stay unchanged.
fn rename(json: &mut Value, renames: Renames) {
    if let Value::Array(items) = json {
        for item in items {
            rename(item, renames);
        }
        return;
    }
    for entry in renames {
        match *entry {
            Rename::Field(old, new) => {
                if let Some(value) = json.as_object_mut().and_then(|it| it.remove(old)) {
                    json[new] = value;
                }
            }
            Rename::Variant(field, old, new) => {
                if json[field] == old {
                    json[field] = new.into();
                }
            }
            Rename::Within(field, inner) => {
                if let Some(value) = json.get_mut(field) {
                    rename(value, inner);
                }
            }
            Rename::Include(shared) => rename(json, shared),
        }
    }
}
