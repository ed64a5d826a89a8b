//! The flag `-o json`.

#[derive(Clone, Copy, clap::ValueEnum)]
enum Format {
    Json,
}

/// The flag that selects JSON instead of text.
#[derive(Clone, Copy, Default, clap::Args)]
pub(crate) struct FormatArgs {
    /// Output format, instead of text
    #[arg(short = 'o', long = "output", value_enum)]
    format: Option<Format>,
}

impl FormatArgs {
    /// Returns whether JSON is selected.
    pub(crate) const fn is_json(self) -> bool {
        self.format.is_some()
    }
}
