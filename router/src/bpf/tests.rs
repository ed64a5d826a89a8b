//! Checks that the running kernel's verifier accepts every program. `./dev test verifiers` runs
//! these tests on old kernels, too. The last test checks the gauges of the loaded maps.
//!
//! They attach nothing and have no time limit, so they also suit an emulated machine.

use std::time::Duration;

use super::ObservabilityLevel::{Off, Packets};
use super::*;

/// The maximum number of instructions that the verifier may process for one program. The verifier
/// gives up after 1,000,000 instructions (`BPF_COMPLEXITY_LIMIT_INSNS`), and verification delays
/// the agent's start. Allowing only half of the kernel's limit leaves room for other kernels and
/// compilers.
const MAX_VERIFIED: u32 = 500_000;

/// The maximum number of instructions that the verifier should process when it needs only one pass
/// over a program. For the largest program, one pass processes 8,200 instructions. Exceeding this
/// limit indicates extra passes, which delay the start of every agent by a second. Extra passes
/// occur in Linux 7.3, whose verifier merges paths: if a bounds check and the access that it guards
/// are in different branches, the whole program is verified again, up to seven times. At log level
/// 2, the verifier names the access that caused an extra pass.
const MAX_VERIFIED_IN_ONE_PASS: u32 = 15_000;

/// Creates a temporary directory in bpffs, which is removed with its pins on drop.
fn pins() -> tempfile::TempDir {
    crate::needs::root();
    let mut folder = tempfile::Builder::new();
    // bpffs does not allow dots in names.
    let folder = folder.prefix("viaduct-verifier-").tempdir_in("/sys/fs/bpf");
    folder.expect("root, and a BPF filesystem")
}

#[test]
fn the_verifier_accepts_the_forwarding_programs() {
    // The verifier skips code that a setting turns off, so each setting has other paths.
    let off = BpfFeatures::default();
    let usual = BpfFeatures {
        fast_path: true,
        ..off
    };
    let all = BpfFeatures {
        native_routing: true,
        node_ports: true,
        locks_all_pods: true,
        limits: true,
        memif: true,
        ..usual
    };
    let closed = BpfFeatures {
        fail_closed: true,
        ..off
    };
    for (features, observability) in [(usual, Packets), (all, Packets), (closed, Off)] {
        let options = BpfLoadOptions {
            slots: 1,
            workers: 1,
            heartbeat_timeout: Duration::from_secs(1),
            features,
            observability,
            reads_kernel: true,
        };
        let pins = pins();
        let loaded = BpfDatapath::load(pins.path(), &[], options);
        let programs = loaded.unwrap_or_else(|error| panic!("{}", format_error_chain(&error)));
        if features.memif {
            programs.load_lease_programs(1).unwrap();
            load_memif_steering(1, 2, false, &vec![0; 4 * 8192], &[], 3).unwrap();
        }
        // The loader hides a rejection by trying again without this setting.
        assert_eq!(programs.reads_kernel, super::has_btf());
        for (name, program) in programs.ebpf.programs() {
            let info = program.info().expect("a loaded program");
            // Linux reports the count since 5.16.
            let verified = info.verified_instruction_count().unwrap_or(0);
            println!("{name}: {verified} instructions verified");
            let limit = if kernel_at_least(7, 3) {
                MAX_VERIFIED_IN_ONE_PASS
            } else {
                MAX_VERIFIED
            };
            assert!(verified <= limit, "{name}: {verified}");
        }
    }
}

#[test]
fn the_verifier_accepts_the_service_programs() {
    let pins = pins();
    for balance in [false, true] {
        let loaded = SocketPrograms::load(pins.path(), 16, 16, balance);
        loaded.unwrap_or_else(|error| panic!("{}", format_error_chain(&error)));
    }
    DsrProgram::load(pins.path(), 8472)
        .unwrap_or_else(|error| panic!("{}", format_error_chain(&error)));
}

#[test]
fn the_verifier_accepts_the_encryption_programs() {
    crate::needs::root();
    crate::needs::that(kernel_at_least(6, 6), "Linux 6.6 for encryption");
    for (required, kernel_device) in [(false, 0), (true, 7)] {
        let constants = encryption::Constants {
            required,
            public_port: 7960,
            kernel_port: 7961,
            kernel_device,
            fallback_port: 8472,
        };
        encryption::EncryptionPrograms::load(constants, "".as_ref())
            .unwrap_or_else(|error| panic!("{}", format_error_chain(&error)));
    }
}

/// Returns the name of each hash map and trie in the programs' sources, once per definition.
fn bounded_maps() -> Vec<String> {
    let mut names = Vec::new();
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("bpf")];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        names.extend(text.lines().filter_map(|line| {
            let (_, arguments) = line.strip_prefix("DEFINE_MAP")?.split_once('(')?;
            let (name, rest) = arguments.split_once(',')?;
            (rest.contains("_HASH,") || rest.contains("_LPM_TRIE,")).then(|| name.to_owned())
        }));
    }
    names
}

#[test]
fn every_bounded_map_has_a_gauge() {
    let pins = pins();
    crate::needs::that(kernel_at_least(6, 6), "Linux 6.6 for encryption");
    let options = BpfLoadOptions {
        slots: 1,
        workers: 1,
        heartbeat_timeout: Duration::from_secs(1),
        features: BpfFeatures::default(),
        observability: Off,
        reads_kernel: true,
    };
    let constants = encryption::Constants {
        required: false,
        public_port: 7960,
        kernel_port: 7961,
        kernel_device: 0,
        fallback_port: 8472,
    };
    let _loaded = (
        BpfDatapath::load(pins.path(), &[], options).unwrap(),
        SocketPrograms::load(pins.path(), 16, 16, true).unwrap(),
        DsrProgram::load(pins.path(), 8472).unwrap(),
        encryption::EncryptionPrograms::load(constants, "".as_ref()).unwrap(),
        load_memif_steering(1, 2, false, &vec![0; 4 * 8192], &[], 3).unwrap(),
    );
    let gauges: BTreeSet<_> = MapGauge::all().iter().map(|it| it.name.clone()).collect();
    let mut missing = bounded_maps();
    assert!(missing.len() > 40, "{missing:?}");
    // The flow table has its own report, and `udp_backoffs` exists only once a Service needs it.
    let names = gauges.iter().filter_map(|it| it.rsplit('/').next());
    for name in names.chain(["flow_table", "udp_backoffs"]) {
        if let Some(index) = missing.iter().position(|it| it == name) {
            missing.swap_remove(index);
        }
    }
    assert!(missing.is_empty(), "no gauge for {missing:?}");
}
