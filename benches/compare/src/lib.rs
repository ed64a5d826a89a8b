//! Benchmarks Viaduct against the kernel's VXLAN device, Open vSwitch, and three minimal forwarders
//! that give upper bounds on performance. It sends generated frames through one node.
//! `benches/datapath` measures the traffic between pods' sockets.
//!
//! Each system gets its own namespaces, with the same topology and generator. The systems take
//! turns, and are suspended while they wait.
//!
//! Start with [`run`] and its [`CompareOptions`]. `session` drives the measurements, and
//! `systems` starts each system under test.
#![forbid(unsafe_code)]

mod check;
mod cpu;
mod family;
mod host;
mod html;
mod machine;
mod measure;
mod node;
mod plan;
mod report;
mod session;
mod systems;
mod testbed;
mod traffic;
mod watchdog;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use plan::{Dimension, PacketSource, SweepValues, TestPoint, TunnelDirection};
use report::PacketRateRow;
use session::{Metric, PointSession, SamplingPlan};
use systems::{ConfigVariant, SystemKind, SystemSetup};
use viaduct_pktgen::FrameSizes;

/// Benchmarks datapaths side by side, in local network namespaces. Lists are comma-separated.
#[derive(clap::Parser, Debug)]
pub struct CompareOptions {
    /// The systems to compare
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = SystemKind::ALL)]
    systems: Vec<SystemKind>,
    /// Add a Viaduct variant with TOML merged into its configuration, such as tc='pods.attach =
    /// "tc"'. A table is merged into each entry of an array. May be repeated
    #[arg(long = "variant", value_name = "NAME=TOML")]
    variants: Vec<ConfigVariant>,
    /// The traffic directions to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = TunnelDirection::ALL)]
    cases: Vec<TunnelDirection>,
    /// The forms in which packets arrive at the node
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = PacketSource::ALL)]
    sources: Vec<PacketSource>,
    /// The parameters to vary from the base point of 64 bytes, one flow, one route and one pod
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Dimension::ALL)]
    vary: Vec<Dimension>,
    /// Additional frame sizes, in bytes or imix
    #[arg(long, value_delimiter = ',', default_values = ["imix", "1400"])]
    sizes: Vec<FrameSizes>,
    /// Additional flow counts
    #[arg(long, value_delimiter = ',', default_values_t = [1000])]
    flows: Vec<u32>,
    /// Additional counts of remote prefixes, each measured with the largest flow count
    #[arg(long, value_delimiter = ',', default_values_t = [10_000])]
    routes: Vec<u32>,
    /// Additional pod counts, with one flow per pod
    #[arg(long, value_delimiter = ',', default_values_t = [16, 110])]
    pods: Vec<u32>,
    /// Skip the NDR search, which takes most of the time
    #[arg(long)]
    no_search: bool,
    /// Run for about two minutes: base points only, three repeats and no NDR search
    #[arg(long)]
    short: bool,
    /// Repeats of the maximum rate; the median is reported [default: 7, or 3 with --short]
    #[arg(long)]
    repeats: Option<u32>,
    /// Measure only these metrics
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Metric::ALL)]
    metrics: Vec<Metric>,
    /// Repeats of NDR, CPU time and latency at the base points; other points get one [default: 3]
    #[arg(long)]
    rounds: Option<u32>,
    /// Seconds per measurement of the maximum rate; NDR, CPU time and latency take twice as long
    #[arg(long, default_value_t = 0.5)]
    seconds: f64,
    /// The CPU for forwarding, in systems that can be pinned
    #[arg(long, default_value_t = 0)]
    cpu: usize,
    /// The CPU for the generator
    #[arg(long, default_value_t = 1)]
    generator_cpu: usize,
    /// The path of the viaduct binary
    #[arg(long, default_value = "target/release/viaduct")]
    viaduct: PathBuf,
    /// The directory for the report
    #[arg(long, default_value = "target/bench")]
    output: PathBuf,
}

impl CompareOptions {
    /// Returns the systems selected for benchmarking, followed by the additional Viaduct
    /// configurations given with `--variant`.
    fn kinds(&self) -> anyhow::Result<Vec<SystemKind>> {
        let mut kinds = self.systems.clone();
        for variant in &self.variants {
            // Leaking is harmless: variants are few and live until exit.
            let variant: &'static ConfigVariant = Box::leak(Box::new(variant.clone()));
            let name = SystemKind::Variant(variant).name();
            ensure!(
                kinds.iter().all(|kind| kind.name() != name),
                "two systems are called {name}"
            );
            kinds.push(SystemKind::Variant(variant));
        }
        Ok(kinds)
    }

    fn points(&self) -> Vec<TestPoint> {
        let others = SweepValues {
            sizes: &self.sizes,
            flows: &self.flows,
            routes: &self.routes,
            pods: &self.pods,
        };
        let vary = if self.short {
            &[Dimension::Base][..]
        } else {
            &self.vary
        };
        let points = self.cases.iter().flat_map(|&case| {
            let vary = vary.iter();
            vary.flat_map(|&dimension| TestPoint::sweep(case, dimension, &others))
                .collect::<Vec<_>>()
        });
        points
            .filter(|p| self.sources.contains(&p.source))
            .collect()
    }

    fn repeats(&self) -> u32 {
        self.repeats.unwrap_or(if self.short { 3 } else { 7 })
    }

    fn time(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    fn effort(&self, point: &TestPoint) -> SamplingPlan {
        let rounds = if point.is_base() {
            self.rounds.unwrap_or(3)
        } else {
            1
        };
        SamplingPlan {
            repeats: self.repeats(),
            rounds,
            metrics: self.metrics.clone(),
            search: !self.short && !self.no_search,
            time: self.time(),
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            (0.05..=60.0).contains(&self.seconds),
            "{} seconds: 0.05 to 60 are possible",
            self.seconds
        );
        ensure!(
            self.repeats != Some(0) && self.rounds != Some(0),
            "at least one repeat is needed"
        );
        Ok(())
    }
}

/// Runs the benchmarks, prints a table and writes the report.
///
/// If a system fails to start, its rows give the reason. A signal stops the run and writes a
/// partial report.
///
/// # Errors
/// Fails if the options are invalid, a testbed cannot be created or the report cannot be written.
/// Also fails after a signal, or if packets bypassed a system under test.
pub fn run(options: &CompareOptions) -> anyhow::Result<()> {
    options.check()?;
    viaduct_pktgen::catch_signals().context("signals")?;
    let kinds = options.kinds()?;
    let mut report = ComparisonReport {
        machine: machine::describe(&options.viaduct),
        rows: Vec::new(),
    };
    let complete = match report.measure(options, &kinds) {
        Ok(()) => true,
        Err(_) if viaduct_pktgen::is_interrupted() => {
            report.write(options, false)?;
            false
        }
        Err(e) => return Err(e),
    };
    print!("{}", report::table(&report.rows));
    println!(
        "\nthe report: {}, {}",
        options.output.join("report.json").display(),
        options.output.join("report.html").display()
    );
    ensure!(complete, "interrupted: the report has what was done before");
    let bypassed = report.bypassed_rows();
    ensure!(
        bypassed.is_empty(),
        "packets did not take the path that is measured: {}",
        bypassed.join("; ")
    );
    Ok(())
}

/// The results collected so far.
struct ComparisonReport {
    machine: serde_json::Value,
    rows: Vec<PacketRateRow>,
}

impl ComparisonReport {
    fn measure(&mut self, options: &CompareOptions, kinds: &[SystemKind]) -> anyhow::Result<()> {
        let mut points = options.points();
        if !viaduct_pktgen::supports_live_frames() {
            points.retain(|point| point.source != PacketSource::Frames);
            eprintln!("frames, as from a NIC, are left out: this kernel does not send them");
        }
        for (n, point) in (1..).zip(&points) {
            eprintln!("{n} of {}: {point}", points.len());
            let measured = measure_point(options, kinds, point)
                .with_context(|| format!("cannot measure {point}"))?;
            self.rows.extend(measured);
            self.write(options, false)?;
        }
        self.write(options, true)
    }

    /// Returns the names of the result rows whose test packets bypassed the system under test.
    fn bypassed_rows(&self) -> Vec<String> {
        let rows = self.rows.iter().filter(|row| row.bypassed);
        let rows = rows.map(|row| format!("{} {}", row.point, row.kind.name()));
        rows.collect()
    }

    fn write(&self, options: &CompareOptions, complete: bool) -> anyhow::Result<()> {
        let directory = &options.output;
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot make {}", directory.display()))?;
        let report = report::to_json(&self.rows, &self.machine, complete);
        let page = html::render(&self.rows, &self.machine);
        for (name, text) in [
            ("report.json", format!("{report:#}\n")),
            ("report.html", page),
        ] {
            let file = directory.join(name);
            fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(())
    }
}

fn measure_point(
    options: &CompareOptions,
    kinds: &[SystemKind],
    point: &TestPoint,
) -> anyhow::Result<Vec<PacketRateRow>> {
    let setup = SystemSetup {
        viaduct: options.viaduct.clone(),
        cpu: options.cpu,
        generator_cpu: options.generator_cpu,
        source: point.source,
    };
    let kinds: Vec<_> = kinds
        .iter()
        .copied()
        .filter(|kind| kind.supports(point))
        .collect();
    let effort = options.effort(point);
    PointSession::start(&kinds, point, &effort, &setup)?.run()
}
