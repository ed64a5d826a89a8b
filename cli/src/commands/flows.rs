//! `viaduct flows`, `viaduct trace` and `viaduct capture`: show flows and packets with their
//! verdicts.

use std::io::{self, IsTerminal};
use std::num::NonZero;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::value_parser;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use viaduct_api::flows::{FlowQuery, Flows, PacketRecord, PacketSubscription, WatchEvent};
use viaduct_api::request::Request;
use viaduct_api::socket::to_json;
use viaduct_daemon::explain::parse_hex;
use viaduct_daemon::process::runtime;
use viaduct_router::MAX_SAMPLE_LEN;

use super::UsageError;
use super::filter::FilterArgs;
use crate::client::{self, AgentClient};
use crate::output;
use crate::output::print::{stream_stdout, stream_stdout_bytes, write_stderr};
use crate::pcapng::{CapturedPacket, PcapngWriter, Rotation, file_header};

/// Poll interval of `viaduct flows --follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const INVALID_REPLY: &str = "the agent sent invalid JSON";

/// The undecoded entries of a [`Flows`] reply, so that `-o json` also prints the fields that this
/// version of the CLI does not know.
#[derive(Deserialize)]
struct RawFlows {
    flows: Vec<Value>,
}

/// The result that `viaduct capture` prints when it ends.
#[derive(Default, Serialize, Deserialize)]
struct CaptureSummary {
    /// The number of packets written.
    packets: u64,
    /// The number of packets omitted because the capture could not keep up.
    lost: u64,
    /// The paths of the retained files. Empty for a capture to standard output.
    files: Vec<String>,
}

#[derive(clap::Args)]
pub(super) struct FlowsArgs {
    /// Keep running, and print active flows every second
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    agent: AgentClient,
}

impl FlowsArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let mut query = FlowQuery {
            filter: self.filter.into(),
            after: 0,
        };
        if !self.follow {
            return client::show(&Request::Flows(query), &self.agent, output::flows_text);
        }
        loop {
            let raw = self.agent.exchange(&Request::Flows(query.clone()))?;
            let reply = Flows::deserialize(&raw).context(INVALID_REPLY)?;
            let lines: String = if self.agent.json() {
                let RawFlows { flows } = RawFlows::deserialize(&raw).context(INVALID_REPLY)?;
                flows.iter().map(|it| it.to_string() + "\n").collect()
            } else {
                reply.flows.iter().map(output::flow_line).collect()
            };
            if !stream_stdout(&lines)? {
                return Ok(());
            }
            query.after = reply.poll_number;
            sleep(POLL_INTERVAL);
        }
    }
}

/// An item of the agent's packet stream.
enum Sample<'a> {
    Packet(&'a PacketRecord),
    /// The number of packets omitted at this point of the stream.
    Lost(u64),
}

/// The flags that select packets and limit their number.
#[derive(clap::Args)]
struct PacketSelectionArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Only packets that are dropped or denied by a policy
    #[arg(long, conflicts_with = "verdict")]
    drops_only: bool,
    /// Exit after N packets
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    count: Option<u64>,
}

#[derive(clap::Args)]
pub(super) struct TraceArgs {
    #[command(flatten)]
    wanted: PacketSelectionArgs,
    #[command(flatten)]
    agent: AgentClient,
}

impl TraceArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let json = self.agent.json();
        self.wanted.watch(&self.agent, (0, false), |sample, raw| {
            stream_stdout(&match sample {
                _ if json => {
                    let raw: Value = serde_json::from_str(raw).context(INVALID_REPLY)?;
                    format!("{raw}\n")
                }
                Sample::Lost(lost) => {
                    format!("{lost} packets omitted: the trace could not keep up\n")
                }
                Sample::Packet(packet) => output::packet_line(packet),
            })
        })
    }
}

#[derive(clap::Args)]
pub(super) struct CaptureArgs {
    /// Output file (pcapng), or - for standard output
    #[arg(short = 'w', value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    wanted: PacketSelectionArgs,
    /// Capture packets as pods see them (the default)
    #[arg(long, conflicts_with = "outer")]
    inner: bool,
    /// Include the tunnel headers of packets between nodes
    #[arg(long)]
    outer: bool,
    /// Start a new file (FILE-1, FILE-2, ...) before the current one exceeds this size
    #[arg(long, value_name = "MB")]
    rotate_mb: Option<NonZero<u32>>,
    /// Start a new file after this many seconds
    #[arg(long, value_name = "SECONDS")]
    rotate_s: Option<NonZero<u32>>,
    /// Keep only the last N files
    #[arg(long, value_name = "N")]
    rotate_files: Option<NonZero<u16>>,
    #[command(flatten)]
    agent: AgentClient,
}

impl CaptureArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        if self.file.as_os_str() == "-" {
            return self.stream();
        }
        let rotation = Rotation {
            bytes: self.rotate_mb.map(|it| u64::from(it.get()) * 1_000_000),
            time: self.rotate_s.map(|it| Duration::from_secs(it.get().into())),
            files: self.rotate_files.map(|it| it.get().into()),
        };
        // Check for an agent first, so that an existing file is not truncated for nothing.
        self.agent.ensure_running()?;
        let mut capture = PcapngWriter::create(self.file, rotation)?;
        let outer = self.outer && !self.inner;
        let (mut summary, ended) = self.wanted.capture(&self.agent, outer, |packet| {
            capture.write_packet(packet).map(|()| true)
        });
        let files = capture.files.iter().map(|it| it.display().to_string());
        summary.files = files.collect();
        client::print(&summary, &self.agent, |it: &CaptureSummary| {
            let files = it.files.join(", ");
            format!("{} packets, {} lost: {files}\n", it.packets, it.lost)
        })?;
        ended
    }

    /// Writes the capture to standard output, and the summary to standard error.
    fn stream(self) -> anyhow::Result<()> {
        // Packets can contain terminal control sequences.
        if io::stdout().is_terminal() {
            let text = "-w - writes binary data; redirect it, or pipe it to `tshark -r -`";
            return Err(UsageError(text.to_owned()).into());
        }
        self.agent.ensure_running()?;
        let mut is_open = stream_stdout_bytes(&file_header())?;
        if !is_open {
            return Ok(());
        }
        let outer = self.outer && !self.inner;
        let (summary, ended) = self.wanted.capture(&self.agent, outer, |packet| {
            is_open = stream_stdout_bytes(&packet.block())?;
            Ok(is_open)
        });
        if is_open && self.agent.json() {
            write_stderr(&to_json(&summary).to_string());
        } else if is_open {
            write_stderr(&format!(
                "{} packets, {} lost",
                summary.packets, summary.lost
            ));
        }
        ended
    }
}

/// Converts `event` to a captured packet and passes that packet to `write`. The forwarding verdict
/// is stored as the packet's comment in the capture.
fn write_event(
    write: impl FnOnce(&CapturedPacket<'_>) -> anyhow::Result<bool>,
    event: &PacketRecord,
    lost: u64,
) -> anyhow::Result<bool> {
    let (from, to) = (
        output::endpoint_text(&event.from),
        output::endpoint_text(&event.to),
    );
    let frame = parse_hex(event.frame.as_deref().unwrap_or_default())?;
    write(&CapturedPacket {
        timestamp_us: event.at_us,
        frame: &frame,
        length: event.frame_length.unwrap_or(0),
        comment: &format!("{from} > {to}: {}", output::verdict_text(event)),
        lost,
    })
}

impl PacketSelectionArgs {
    /// Passes matching packets to `write` until `write` returns `false` or [`Self::watch`] ends.
    /// Returns the numbers of written and lost packets, even if an error occurred.
    fn capture(
        self,
        agent: &AgentClient,
        outer: bool,
        mut write: impl FnMut(&CapturedPacket<'_>) -> anyhow::Result<bool>,
    ) -> (CaptureSummary, anyhow::Result<()>) {
        let mut summary = CaptureSummary::default();
        let mut lost_since_packet = 0_u64;
        let ended = self.watch(agent, (MAX_SAMPLE_LEN, outer), |sample, _| match sample {
            Sample::Lost(lost) => {
                lost_since_packet += lost;
                summary.lost += lost;
                Ok(true)
            }
            Sample::Packet(packet) => {
                let lost = std::mem::take(&mut lost_since_packet);
                let goes_on = write_event(&mut write, packet, lost)?;
                summary.packets += 1;
                Ok(goes_on)
            }
        });
        (summary, ended)
    }

    /// Streams the packets that match the filter, and reports of lost packets, to `on_sample`,
    /// together with their line of JSON. Stops when `on_sample` returns `false`, `--count` is
    /// reached or a signal arrives. `bytes` is the maximum number of bytes to capture per packet.
    /// If `outer` is set, packets include their tunnel headers.
    fn watch(
        self,
        agent: &AgentClient,
        (bytes, outer): (u32, bool),
        mut on_sample: impl FnMut(Sample<'_>, &str) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let subscription = PacketSubscription {
            filter: self.filter.into(),
            drops: self.drops_only,
            bytes,
            outer,
        };
        let mut remaining = self.count;
        stream_lines(agent, &Request::Watch(subscription), |line| {
            let event: WatchEvent = serde_json::from_str(line).context(INVALID_REPLY)?;
            let goes_on = match event {
                WatchEvent::Error { error } => bail!("{error}"),
                WatchEvent::Started { unknown, .. } => {
                    write_stderr("watching");
                    if let Some(unknown) = output::unknown_text(&unknown) {
                        write_stderr(&format!(
                            "{unknown}; matching packets are shown if that changes"
                        ));
                    }
                    true
                }
                WatchEvent::Lost { lost } => on_sample(Sample::Lost(lost), line)?,
                WatchEvent::Packet(packet) => {
                    remaining = remaining.map(|it| it - 1);
                    on_sample(Sample::Packet(&packet), line)?
                }
            };
            Ok(goes_on && remaining != Some(0))
        })
    }
}

/// Sends a streaming request and passes each line of the reply to `on_line`, until that returns
/// `false`. SIGINT and SIGTERM end the stream cleanly between two lines.
fn stream_lines(
    agent: &AgentClient,
    request: &Request,
    mut on_line: impl FnMut(&str) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    runtime()?.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot catch SIGINT")?;
        let mut terminate = signal(SignalKind::terminate()).context("cannot catch SIGTERM")?;
        let doing = "cannot read from the agent";
        let stream = agent.open_stream(request)?;
        stream.set_nonblocking(true).context(doing)?;
        let mut lines = BufReader::new(UnixStream::from_std(stream).context(doing)?).lines();
        loop {
            let line = tokio::select! {
                biased;
                _ = interrupt.recv() => return Ok(()),
                _ = terminate.recv() => return Ok(()),
                line = lines.next_line() => line.context(doing)?,
            };
            let line = line.context("the agent closed the connection; is it stopping?")?;
            if !on_line(&line)? {
                return Ok(());
            }
        }
    })
}
