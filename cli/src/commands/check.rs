//! `viaduct check`: prints the findings of the preflight checks, or the verdicts on a migration.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use serde::Serialize;
use serde_json::{Value, json};
use viaduct_api::finding::Finding;
use viaduct_config::{Config, KubernetesConfig};
use viaduct_daemon::preflight::{check_cluster, check_host, policy_warnings};
use viaduct_migrate::MigrationOptions;
use viaduct_process::config::{RuntimeDirArgs, load, load_for_cluster};
use viaduct_process::escape;
use viaduct_reconciler::UnderlayAddresses;

use super::ingress::proxy_path;
use crate::output::json::FormatArgs;
use crate::output::migration_text;
use crate::output::print::{escaped, write_json, write_stdout};

#[derive(clap::Args)]
pub(super) struct CheckArgs {
    /// Configuration file (TOML); optional with --migrate
    #[arg(long, required_unless_present_any = ["migrate", "compatibility"])]
    config: Option<PathBuf>,
    #[command(flatten)]
    directories: RuntimeDirArgs,
    /// Check the Kubernetes cluster instead of this host, before installing Viaduct
    #[arg(long)]
    kubernetes: bool,
    /// Check only the file's keys and values, without inspecting this host or the cluster
    #[arg(long, conflicts_with_all = ["kubernetes", "migrate", "compatibility"])]
    syntax_only: bool,
    /// Report whether each Kubernetes object will work, behave differently or be refused. Reads the
    /// manifests at PATH, or the cluster if PATH is omitted. Exits with 1 if anything is refused or
    /// unreadable
    #[arg(long, value_name = "PATH", conflicts_with = "kubernetes")]
    #[expect(clippy::option_option, reason = "clap's type for an optional value")]
    migrate: Option<Option<PathBuf>>,
    /// Kubeconfig for --migrate [default: the one in the configuration file, else kubectl's]
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Assume this value of the chart's `ingress.compatibility`, and the other values that
    /// --migrate prints for the ingress
    #[arg(long, value_name = "CONTROLLER", value_parser = ["ingress-nginx"])]
    #[arg(requires = "migrate", conflicts_with_all = ["config", "kubernetes"])]
    compatibility: Option<String>,
    #[command(flatten)]
    format: FormatArgs,
}

impl CheckArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let runs_anywhere = self.kubernetes || self.syntax_only || self.migrate.is_some();
        let load = if runs_anywhere {
            load_for_cluster
        } else {
            load
        };
        let config = self.config.as_deref().map(load).transpose()?;
        if let Some(path) = self.migrate {
            let options = MigrationOptions {
                path,
                kubeconfig: self.kubeconfig,
                config,
                assumes_nginx: self.compatibility.is_some(),
                proxy: proxy_path()?,
            };
            return check_migration(&options, self.format);
        }
        let mut config = config.context("--config is required")?;
        config.runtime = self.directories.apply_to(config.runtime)?;
        if self.syntax_only {
            let about = "only its syntax was checked";
            print_findings(&config, Vec::new(), [""; 2], about, self.format)
        } else if self.kubernetes {
            check_kubernetes(&config, self.format)
        } else {
            check(&config, self.format)
        }
    }
}

/// Prints the verdict on each object.
///
/// # Errors
/// Fails if an object is refused, or if the input cannot be read completely.
fn check_migration(options: &MigrationOptions, format: FormatArgs) -> anyhow::Result<()> {
    let report = viaduct_migrate::check(options)?;
    if format.is_json() {
        write_json(&report)?;
    } else {
        write_stdout(&migration_text(&escaped(&report)?))?;
    }
    let source = &report.source;
    ensure!(
        report.unread.is_empty(),
        "{source}: the check is incomplete"
    );
    ensure!(report.ok, "{source}: some objects would be refused");
    Ok(())
}

/// The output of `viaduct check -o json`.
#[derive(Serialize)]
struct CheckReport<'a> {
    /// The path of the configuration file.
    file: String,
    /// Whether the check found no errors. Warnings do not count.
    ok: bool,
    /// The `severity` and the `text` of each finding.
    findings: Vec<Value>,
    /// A summary of the host or cluster that was checked.
    summary: &'a str,
}

/// Checks the configuration, and prints every problem that `viaduct run` would reject or report.
///
/// # Errors
/// Fails if the agent would refuse to start.
fn check(config: &Config, format: FormatArgs) -> anyhow::Result<()> {
    let (mut findings, addresses) = check_host(config)?;
    findings.extend(policy_warnings(config)?);
    if matches!(config.kubernetes, Some(KubernetesConfig::Manifests(_))) {
        findings.extend(missing_grants(config)?);
    }
    let about = format!(
        "underlay {} {}",
        config.underlay.interface,
        addresses_text(addresses)
    );
    let outcomes = ["the agent would refuse to start", "the agent would start"];
    print_findings(config, findings, outcomes, &about, format)
}

/// Returns a warning for each host or Service that an Ingress may use only with a grant.
fn missing_grants(config: &Config) -> anyhow::Result<Vec<Finding>> {
    if config.ingress.is_none() {
        return Ok(Vec::new());
    }
    let found = viaduct_migrate::missing_grants(&MigrationOptions {
        path: None,
        kubeconfig: None,
        config: Some(config.clone()),
        assumes_nginx: false,
        proxy: proxy_path()?,
    });
    let unknown = |why| Finding::warning(format!("the Ingresses are not checked: {why:#}"));
    Ok(found.unwrap_or_else(|why| vec![unknown(why)]))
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
    format: FormatArgs,
) -> anyhow::Result<()> {
    findings.sort_by_key(|finding| !finding.is_error());
    let errors = findings.iter().filter(|finding| finding.is_error()).count();
    let file = config.file.display();
    let severity = |it: &Finding| if it.is_error() { "error" } else { "warning" };
    if format.is_json() {
        let findings = findings
            .iter()
            .map(|it| json!({ "severity": severity(it), "text": it.cause }));
        write_json(&CheckReport {
            file: file.to_string(),
            ok: errors == 0,
            findings: findings.collect(),
            summary: about,
        })?;
    } else {
        for finding in &findings {
            let text = escape::line(&finding.cause);
            write_stdout(&format!("{}: {text}\n", severity(finding)))?;
        }
    }
    if errors > 0 {
        bail!("{file}: {refused}: errors above: {errors}");
    }
    if format.is_json() {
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
fn check_kubernetes(config: &Config, format: FormatArgs) -> anyhow::Result<()> {
    let (mut findings, about) = check_cluster(config)?;
    findings.extend(missing_grants(config)?);
    let outcomes = [
        "pods would have no network",
        "Viaduct can be the cluster's network",
    ];
    print_findings(config, findings, outcomes, &about, format)
}
