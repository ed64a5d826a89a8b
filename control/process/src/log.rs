//! Writes the log to standard error. In every log format, each event takes exactly one line,
//! whatever its fields contain.

use std::fmt;
use std::io::{self, IsTerminal, Write, stderr};

use rustix::fs::fstat;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Format, Full, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::escape;

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines with timestamps
    Text,
    /// One JSON object per line
    Json,
    /// Lines with a syslog priority and no timestamp
    Journald,
}

/// The log filter that applies if `RUST_LOG` is unset or empty. The filter mutes the Kubernetes
/// client and the WireGuard library, which would log every retry of a failure that the status
/// output already explains.
const DEFAULT_FILTER: &str = "info,kube_client=off,kube_runtime=off,boringtun=off";

impl LogFormat {
    /// Returns the default format: `Journald` if standard error is connected to the journal, and
    /// `Text` otherwise.
    pub fn detect() -> Self {
        // `JOURNAL_STREAM` holds the device and inode of the journal's stream (systemd.exec(5)).
        let named = std::env::var("JOURNAL_STREAM").ok();
        let file = fstat(stderr()).ok();
        let is_named = named.zip(file);
        if is_named.is_some_and(|(named, it)| named == format!("{}:{}", it.st_dev, it.st_ino)) {
            Self::Journald
        } else {
            Self::Text
        }
    }
}

/// Installs the global log subscriber. `RUST_LOG` selects what is logged.
pub fn log_to_stderr(format: LogFormat) {
    let directives = std::env::var(tracing_subscriber::EnvFilter::DEFAULT_ENV).ok();
    let directives = directives.filter(|asked| !asked.is_empty());
    let filter = tracing_subscriber::EnvFilter::builder()
        .with_default_directive(tracing::Level::INFO.into())
        .parse_lossy(directives.as_deref().unwrap_or(DEFAULT_FILTER));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // Use colours only on a terminal.
        .with_ansi(stderr().is_terminal())
        // A closed standard error must not terminate the process.
        .log_internal_errors(false)
        .with_writer(stderr);
    match format {
        LogFormat::Text => log.fmt_fields(EscapedFields).init(),
        LogFormat::Json => log.json().with_writer(|| EscapedJson).init(),
        LogFormat::Journald => {
            let log = log.fmt_fields(EscapedFields);
            log.event_format(JournaldFormat::default()).init();
        }
    }
}

/// Formats the message and the fields of events and spans on one line.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::line(&text))
    }
}

/// Writes complete JSON log events to standard error, with unsafe characters escaped. This is
/// needed because JSON encoding escapes only the ASCII control characters.
struct EscapedJson;

impl Write for EscapedJson {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let escaped = escape::document(&String::from_utf8_lossy(event));
        stderr().write_all(escaped.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        stderr().flush()
    }
}

/// An event format that prefixes each line with its syslog priority, as journald expects
/// (sd-daemon(3)).
struct JournaldFormat(Format<Full, ()>);

impl Default for JournaldFormat {
    fn default() -> Self {
        let plain = tracing_subscriber::fmt::format().without_time();
        Self(plain.with_level(false).with_ansi(false))
    }
}

impl<S, N> FormatEvent<S, N> for JournaldFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut text = String::new();
        let inner = Writer::new(&mut text);
        self.0.format_event(context, inner, event)?;
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        write!(writer, "<{priority}>{text}")
    }
}
