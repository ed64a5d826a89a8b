//! `viaduct top`: shows an agent's live traffic, as an interactive screen or as plain text.

mod event_loop;
mod rows;
mod screen;
mod terminal;

use std::io::{IsTerminal, stdout};
use std::thread::sleep;
use std::time::{Duration, Instant};

use viaduct_api::socket::to_json;
use viaduct_daemon::report::{AgentSnapshot, NodeRates};

use crate::client::AgentClient;
use crate::output::print::{stream_stdout, write_stderr};

/// Minimum interval between polls of the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum pause between two polls of the agent, as a multiple of the time that the last poll
/// took. The pause limits the load that `viaduct top` puts on the agent.
const BACKOFF_FACTOR: u32 = 4;

#[derive(clap::Args)]
pub(crate) struct TopArgs {
    /// Print N samples as plain text and exit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    #[command(flatten)]
    agent: AgentClient,
}

impl TopArgs {
    /// Runs `viaduct top` until the user quits or `--count` samples are printed.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        // Fail at once if the agent is not running.
        let first = take_sample(&self.agent)?;
        if self.count.is_some() || self.agent.json() || !stdout().is_terminal() {
            self.print_samples(first)
        } else {
            event_loop::run(self.agent, first)
        }
    }

    fn print_samples(&self, mut previous: AgentSnapshot) -> anyhow::Result<()> {
        let mut left = self.count;
        let mut delay = POLL_INTERVAL;
        while left != Some(0) {
            sleep(delay);
            let since = Instant::now();
            match take_sample(&self.agent) {
                Ok(now) => {
                    let rates = NodeRates::between(&previous, &now);
                    let text = if self.agent.json() {
                        to_json(&rates).to_string()
                    } else {
                        rates.text()
                    };
                    if !stream_stdout(&format!("{text}\n"))? {
                        break;
                    }
                    previous = now;
                }
                Err(error) => write_stderr(&format!("viaduct: {error:#}")),
            }
            left = left.map(|left| left - 1);
            delay = POLL_INTERVAL.max(since.elapsed() * BACKOFF_FACTOR);
        }
        Ok(())
    }
}

fn take_sample(agent: &AgentClient) -> anyhow::Result<AgentSnapshot> {
    AgentSnapshot::take(|request| agent.exchange(request))
}
