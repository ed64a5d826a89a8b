//! `viaduct check`: prints the findings of the preflight checks.

use anyhow::bail;
use serde::Serialize;
use viaduct_agent::UnderlayAddresses;
use viaduct_config::Config;
use viaduct_daemon::preflight::{Finding, check_cluster, check_host, policy_warnings};
use viaduct_process::escape;

use crate::output::print::{write_json, write_stdout};

/// The output of `viaduct check --json`.
#[derive(Serialize)]
struct CheckReport<'a> {
    /// The path of the configuration file.
    file: String,
    /// Whether the check found no errors. Warnings do not count.
    good: bool,
    findings: Vec<CheckFinding<'a>>,
    /// A summary of the host or cluster that was checked.
    about: &'a str,
}

#[derive(Serialize)]
struct CheckFinding<'a> {
    /// Either `error` or `warning`.
    severity: &'static str,
    text: &'a str,
}

/// Checks the configuration, and prints every problem that `viaduct run` would reject or report.
///
/// # Errors
/// Fails if the agent would refuse to start.
pub(super) fn check(config: &Config, json: bool) -> anyhow::Result<()> {
    let (mut findings, addresses) = check_host(config)?;
    findings.extend(policy_warnings(config)?);
    let about = format!(
        "underlay {} {}",
        config.underlay.interface,
        addresses_text(addresses)
    );
    let outcomes = ["the agent would refuse to start", "the agent would start"];
    print_findings(config, findings, outcomes, &about, json)
}

/// Prints the findings of a configuration check as text or JSON, with errors first. The parameters
/// `refused` and `works` are phrases for the closing message. `refused` is used if there are
/// errors, and `works` if there are only warnings.
///
/// # Errors
/// Fails if any finding is an error.
fn print_findings(
    config: &Config,
    mut findings: Vec<Finding>,
    [refused, works]: [&str; 2],
    about: &str,
    json: bool,
) -> anyhow::Result<()> {
    findings.sort_by_key(|finding| !finding.fatal);
    let errors = findings.iter().filter(|finding| finding.fatal).count();
    let file = config.file.display();
    if json {
        let findings = findings.iter().map(|finding| CheckFinding {
            severity: if finding.fatal { "error" } else { "warning" },
            text: &finding.text,
        });
        write_json(&CheckReport {
            file: file.to_string(),
            good: errors == 0,
            findings: findings.collect(),
            about,
        })?;
    } else {
        for finding in &findings {
            write_stdout(&format!("{finding}\n"))?;
        }
    }
    if errors > 0 {
        bail!("{file}: {refused}: errors above: {errors}");
    }
    if json {
        return Ok(());
    }
    let what = match findings.len() {
        0 => "good".to_owned(),
        warnings => format!("{works}; warnings above: {warnings}"),
    };
    write_stdout(&(escape::line(&format!("{file}: {what}; {about}")) + "\n"))
}

/// Formats the node's addresses as a space-separated list.
fn addresses_text(addresses: UnderlayAddresses) -> String {
    let all: Vec<String> = addresses.iter().map(|own| own.to_string()).collect();
    all.join(" ")
}

/// Checks the cluster and this host's CNI configuration directory, and prints any obstacles to
/// installing Viaduct.
///
/// # Errors
/// Fails if pods would have no network.
pub(super) fn check_kubernetes(config: &Config, json: bool) -> anyhow::Result<()> {
    let (findings, about) = check_cluster(config)?;
    let outcomes = [
        "pods would have no network",
        "Viaduct can be the cluster's network",
    ];
    print_findings(config, findings, outcomes, &about, json)
}
