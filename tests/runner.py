#!/usr/bin/env python3
"""Builds the tests and runs each in a process of its own, several at once. `./dev test` calls it.

A test that lacks root or a program skips itself (tests/common/needs.rs). The runner then has
`./dev setup` provide that, and runs the test again, through sudo if necessary.

The last line is "P passed, F failed", and ", S skipped" if any were. The exit code is 0 if nothing failed.
"""

import argparse
import collections
import contextlib
import dataclasses
import itertools
import json
import multiprocessing.connection
import os
import pickle
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LOGS = ROOT / "target" / "test-logs"
# The state directory of an agent with default paths, which no test may use.
HOST_STATE = Path("/var/lib/viaduct")
CPUS = len(os.sched_getaffinity(0))
E2E = "e2e"
CORE = ["overlay", "antispoof", "exceptions", "failover"]
# The tests that `all` runs again with another environment variable.
VARIANTS = {
    # Randomised and repetitive tests with all their cases and rounds.
    "VIADUCT_TEST_FULL=1": [
        "agent::agent_down::restarts_lose_no_fast_path_packets",
        "agent::failover::clean_restarts_drop_nothing",
        "tunnels::next_hops::thousands_of_on_link_nodes",
        "policies::policy_engines::kernel_enforces_the_compiled_policies",
        "services::service_datagrams::moving_a_udp_flow_needs_no_memory",
        "control/gossip/tests/gossip",
        "control/policy/src::compiler",
        "tests/fuzz/tests/ebpf",
    ],
    # Other attach modes: see `TestAttachMode` in tests/common.
    "VIADUCT_TEST_MODE=af-xdp": [*CORE, "kernel_fallback", "networks", "interop", "outer_ipv6", "audit_shows"],
    "VIADUCT_TEST_MODE=tc": CORE,
    "VIADUCT_TEST_MODE=clsact": ["tc_programs", "failover", "kernel_fallback"],
}
# The tests that only `all` runs. Here and in EXCLUSIVE, an entry is the start of a name.
SLOW_TESTS = (
    # They repeat an operation hundreds of times, flood a node, or are large.
    "pods::cni_lifetimes::container_churn_leaks_nothing",
    "pods::cni_lifetimes::fifty_concurrent_adds_and_dels_succeed",
    "control/reconciler/src::reconciler::tests::updates::more_nodes_than_the_table_holds",
    "control/gossip/tests/gossip::more_scenarios_of_twenty",
    "control/gossip/tests/gossip::pods::pod_records_converge_after_random_faults",
    "control/gossip/tests/gossip::scenarios_of_a_hundred",
    "control/kubernetes/tests/faults::outages::error_responses_leave_the_state_unchanged",
    "af_xdp::fairness::many_flooding_pods",
    "af_xdp::fairness::one_flooding_pod_starves_no_other_with_xdp",
    "dns::proxy::a_pod_can_have_4096_pending_queries",
    "router/fib/tests/scale::a_million_prefixes",
    "gossip::membership::eight_nodes_converge_from_one_seed",
    "agent::live_updates::five_hundred_ports_come_and_go_under_traffic",
    "matrix::remaining_pairs",
    "router/pktgen/src::traffic::tests::no_two_flows_are_the_same",
    "policies::policy_races::a_node_full_of_pods_starts_under_a_policy_and_none_is_open_before",
    "policies::untracked::a_pod_that_fills_the_pool_leaves_room_for_others",
    "services::service_limits::clients_without_a_free_source_port_are_counted",
    "services::conntrack_quota::full_table_",
    "datapath::flow_table::capacity::evicted_queries",
    "services::service_rules::a_flood_of_clients_does_no_harm_to_other_services",
    "af_xdp::umem_leaks::no_umem_frame_leaks_under_traffic_and_port_churn",
    # They wait for a timeout.
    "bgp::bfd::frr_",
    "diagnostics::kubectl::map::reopened_page",
    # They need the whole machine.
    "pods::bandwidth_limits::pods_send_and_receive_at_their_rates",
    "pods::bandwidth_limits::traffic_with_pods_and_hosts_shares_one_rate",
    "pods::source_grants::grants_hold_in_the_other_attach_modes",
    "benches/compare/tests/compare::",
    "manual::af_xdp::pinned_workers",
    "tooling::demo::",
    "tooling::pktgen::all_that",
    "tooling::pktgen::ipv6_packets",
    "tooling::pktgen::packets_are",
    # They start a large program of another project.
    "monitoring::captures::tshark_reads_captures_with_verdicts",
    "ingress::browser_connects",
    "tunnels::interop::open_vswitch_with_af_xdp",
    "tunnels::interop::viaduct_flannel_and_open_vswitch_together",
    "monitoring::prometheus::every_expression_yields_a_series",
    "monitoring::status_page::page_shows",
    "monitoring::tables::gauges_follow_maps",
    # They are slow, and a default test covers the same feature.
    "monitoring::captures::stalled_trace_reports_lost_packets",
    "encryption::operations::a_running_cluster_turns_encryption_on_and_off",
    "gossip::gossip_diagnostics::reinstalled_node_rejoins_after_one_forget_command",
    "gossip::gossip_underlay::converges_with_ipv6_path_mtu_1280",
    "gossip::gossip_underlay::converges_with_path_mtu_1240",
    "gossip::gossip_underlay::converges_with_path_mtu_1300",
    "diagnostics::kubectl::commands_query_agents_and_merge_replies",
    "services::nat_offload::long_lived_connections_are_offloaded",
    "datapath::conntrack_parity::exchanges_complete_with",
    "datapath::memif::forwarding::in_af_xdp_mode",
    "datapath::qos::dscp_over_ipv6",
    "lifecycle::cordon_",
    "lifecycle::dsr_",
    "lifecycle::snat_layer2",
    "gossip::route_hijacking::trusted_node_cannot_take_over_older_claims",
)
# Tests that run while no other does, because their result depends on a worker or a sender getting
# the CPU: packet order, rates, shares, and the loss during a restart.
EXCLUSIVE = (
    "control/dns/tests/server::a_burst_of_4096",
    "dns::proxy::a_pod_can_have_4096_pending_queries",
    "benches/compare/tests/compare::",
    "manual::af_xdp::pinned_workers",
    "tooling::demo::",
    "agent::failover::a_steady_stream_loses_little",
    "agent::failover::clean_restarts",
    "af_xdp::fairness::",
    "pods::bandwidth_limits::pods_send_and_receive_at_their_rates",
    "pods::bandwidth_limits::workers_keep_one_rate_together",
    "pods::bandwidth_limits::traffic_with_pods_and_hosts_shares_one_rate",
    "datapath::packet_order::",
    # Their first entries expire if filling the table takes two minutes.
    "services::conntrack_quota::full_table_of_closed",
    "matrix::remaining_pairs",
    "matrix::subset",
    "tooling::pktgen::all_that",
    "tooling::pktgen::ipv6_packets",
    "tooling::pktgen::packets_are",
    "tooling::pktgen::through",
)
# The features that Debian 12's Linux 6.1 lacks, each with its first kernel and the tests that need
# it. An older kernel skips these tests. An entry is the start of a name.
KERNEL_FEATURES = {
    ("custom ECMP hashes", "5.14"): ("lifecycle::",),
    ("renaming an interface that is up", "6.2"): ("agent::start::renamed_interfaces_are_followed",),
    ("UDP segmentation in virtio headers", "6.2"): ("datapath::offloads::egress_offloads_match",),
    ("decapsulation to another IP family", "6.4"): (
        "tests/fuzz/src::policy_tests::fast_path_opens",
        "tests/fuzz/src::policy_tests::policies_beyond",
        "tests/fuzz/tests/ebpf::agentless_fast_path_matches",
        "tests/fuzz/tests/ebpf::fast_path_matches",
    ),
    ("VLAN tags in XDP", "6.8"): ("datapath::offloads::ingress_offloads_match",),
    ("tcx", "6.6"): (
        "benches/compare/tests/compare::all_systems",
        "benches/compare/tests/compare::measures_multiple_pods",
        "datapath::clsact::containers_start_with_filters",
        "datapath::clsact::restart_switches",
        "tooling::pktgen::through",
    ),
    ("encryption", "6.6"): (
        "compat::a_manifest_node",
        "compat::pinned_maps",
        "datapath::memif::protections::encryption",
        "encryption::",
        "golden::json_fields",
        "matrix::only_the_listed_pairs",
        "matrix::remaining_pairs",
        "matrix::subset",
        "pods::source_grants::required_encryption",
        "tunnels::narrow_path::node_port_uploads_pass_with_encryption",
    ),
    ("direct server return", "6.6"): (
        "bgp::interop::",
        "lifecycle::dsr_",
        "services::dsr_fragments::",
        "services::dsr_replies::",
        "services::load_balancer::dsr_",
        "services::mechanisms::explain_names_the_mechanism_that_serves_an_external",
        "tunnels::narrow_path::node_port_uploads_pass_with_direct",
    ),
    ("conntrack kfuncs", "6.6"): (
        "services::mechanisms::explain_names_the_mechanism_that_serves_a_pod",
        "services::udp_flows::",
        "datapath::flow_table::capacity::a_query_to_a_service",
        "datapath::flow_table::capacity::a_reused_port",
        "datapath::flow_table::capacity::evicted_queries",
    ),
    ("multi-buffer AF_XDP", "6.6"): (
        "datapath::jumbo::a_worker",
        "datapath::jumbo::bandwidth_limits",
        "datapath::jumbo::no_size",
        "datapath::jumbo::workers",
    ),
}
# Checks that need a build of their own.
SLOW_CHECKS = ["./dev fuzz 3", "./dev bench counts pipeline"]
# The arguments of ./dev bench that run each benchmark once, at its smallest size. `all` checks only
# that they work.
BENCHMARKS = [
    "--rows ^(?!large|.*cap-) --rounds 1 --seconds 0.2",
    "--baseline target/debug --rounds 1 --seconds 0.2",
    "compare --short --systems kernel --cases encap --repeats 1 --rounds 1 --seconds 0.1",
    "memif --rounds 1 --seconds 0.1",
    "counts ingress --amount 10",
    "counts encryption --amount 10",
    "ingress --load http1 --rounds 1 --seconds 1",
    "sizes --shape selector --rounds 1",
    "endpoints --services 10 --rounds 2",
    "cluster --many 10",
    "services --rounds 1",
    "egress --rounds 1 --seconds 0.2 --turn-seconds 3 --failovers 1",
    *("bandwidth", "burst", "cni", "cold", "failover", "gossip", "ebpf", "idle", "objects", "pipeline"),
    *("bfd", "bgp", "domains", "map", "publication", "update"),
]
SLOW_CHECKS += [f"env VIADUCT_BENCH_SMOKE=1 ./dev bench {it}" for it in BENCHMARKS]
# The environment variables that tests keep under sudo.
SUDO_VARIABLES = r"PATH$|UPDATE_GOLDEN$|VIADUCT_|PROPTEST_|RUST_"
# Keeps one CPU busy until its standard input is closed, so it cannot outlive the runner.
SPIN = "import select, sys\nwhile not select.select([sys.stdin], [], [], 0)[0]: sum(range(100000))"


@dataclasses.dataclass(frozen=True)
class Test:
    """One test, and how to run it."""

    name: str
    command: tuple[str, ...]
    directory: Path = ROOT
    # One more environment variable, as NAME=VALUE.
    setting: str | None = None
    # False for a command that reports by its exit code alone.
    libtest: bool = True

    @property
    def label(self) -> str:
        return f"{self.name} [{self.setting}]" if self.setting else self.name

    @property
    def rerun(self) -> str:
        if not self.libtest:
            return shlex.join(self.command)
        return f"{self.setting or ''} ./dev test {self.name}".lstrip()


@dataclasses.dataclass(frozen=True)
class Result:
    """The outcome of one run of a test. CPU time includes the processes that the test waited for."""

    test: Test
    passed: bool
    seconds: float
    cpu_seconds: float
    output: str
    # The reason, if the test was skipped.
    skipped: str | None = None

    @property
    def failed(self) -> bool:
        return not self.passed and not self.skipped

    @property
    def needs(self) -> set[str]:
        """Returns what `./dev setup` must provide for the test to run: root, or programs."""
        match = re.fullmatch(r"needs (?:(root)|programs: (.*))", self.skipped or "")
        return set((match[1] or match[2]).split()) if match else set()


class Run:
    """A running test. It has its own session, so a signal reaches all that it started."""

    def __init__(self, test: Test) -> None:
        self.test = test
        # A file, not a pipe: a process that the test leaves behind cannot block the runner.
        self.output = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115
        environment = dict(os.environ, VIADUCT_TEST_BUILT="1")
        environment.setdefault("PROPTEST_RNG_SEED", "1")
        if test.setting:
            environment.update([test.setting.split("=")])
        self.started = time.monotonic()
        self.process = subprocess.Popen(
            test.command,
            cwd=test.directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.pidfd = os.pidfd_open(self.process.pid)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def poll(self, timeout: float) -> Result | None:
        """Returns the result if the test has ended. Kills a test that exceeds the timeout."""
        seconds = time.monotonic() - self.started
        if seconds > timeout:
            self.kill()
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG)
        if not pid:
            return None
        os.close(self.pidfd)
        self.process.returncode = code = os.waitstatus_to_exitcode(status)
        with self.output:
            self.output.seek(0)
            output = self.output.read()
        if code < 0:
            output += f"\ntimed out after {timeout:g} s\n" if seconds > timeout else f"\nkilled by signal {-code}\n"
        # libtest also exits with 0 when it ran nothing, or when the test called exit(0).
        passed = code == 0 and (not self.test.libtest or "test result: ok. 1 passed" in output)
        # A skip that follows a panic does not hide it.
        skip_code, pattern = (101, "^SKIPPED: (.*)|panicked at") if self.test.libtest else (0, "^(NOT CHECKED: .*)")
        marker = re.search(pattern, output, re.MULTILINE)
        skipped = marker[1] if marker and code == skip_code else None
        return Result(self.test, passed and not skipped, seconds, usage.ru_utime + usage.ru_stime, output, skipped)


def schedule(tests: list[Test], jobs: int, timeout: float) -> Iterator[Result]:
    """Runs the tests in order, `jobs` at a time, and yields the results as they come."""
    waiting = collections.deque(tests)
    running: list[Run] = []
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                running.append(Run(waiting.popleft()))
            # Wakes when a test ends, and every second to check the timeouts.
            multiprocessing.connection.wait([run.pidfd for run in running], timeout=1)
            for run in list(running):
                if result := run.poll(timeout):
                    running.remove(run)
                    yield result
    finally:
        # Each test's watchdog removes its namespaces.
        for run in running:
            run.kill()


def run_phases(tests: list[Test], jobs: int, timeout: float) -> Iterator[Result]:
    yield from schedule([test for test in tests if not test.name.startswith(EXCLUSIVE)], jobs, timeout)
    yield from schedule([test for test in tests if test.name.startswith(EXCLUSIVE)], 1, timeout)


def run_with_sudo(tests: list[Test], jobs: int, timeout: float) -> Iterator[Result]:
    """Runs the tests in a second runner under sudo, which neither builds nor writes logs."""
    variables = {name: value for name, value in os.environ.items() if re.match(SUDO_VARIABLES, name)}
    command = ["sudo", sys.executable, "-B", __file__, "--worker"]
    pending = list(tests)
    with (
        contextlib.suppress(BrokenPipeError, EOFError),
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker,
    ):
        pickle.dump((variables, tests, jobs, timeout), worker.stdin)
        worker.stdin.flush()
        while pending:
            result = pickle.load(worker.stdout)
            pending.remove(result.test)
            yield result
        worker.wait()
    yield from (Result(test, False, 0, 0, "the runner under sudo ended early") for test in pending)


def sudo_worker() -> int:
    variables, *work = pickle.load(sys.stdin.buffer)
    os.environ.update(variables, PYTHONDONTWRITEBYTECODE="1")

    def stop_with_parent() -> None:
        # The parent cannot signal a process of root, so it closes the pipe.
        os.read(sys.stdin.fileno(), 1)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=stop_with_parent, daemon=True).start()
    with contextlib.closing(run_phases(*work)) as results:
        for result in results:
            pickle.dump(result, sys.stdout.buffer)
            sys.stdout.buffer.flush()
    return 0


def provide(*needs: str) -> bool:
    return subprocess.run([ROOT / "dev", "setup", *needs], check=False).returncode == 0


def run_with_setup(tests: list[Test], jobs: int, timeout: float) -> Iterator[Result]:
    """Runs the tests, and again those that needed root or a program. Each need is requested once."""
    requested: set[str] = set()
    batches = [(run_phases, tests)]
    while batches:
        run, tests = batches.pop()
        waiting = []
        with contextlib.closing(run(tests, jobs, timeout)) as results:
            for result in results:
                if result.needs - requested:
                    waiting.append(result)
                else:
                    yield result
        for_root = [it for it in waiting if "root" in it.needs]
        if for_root and run is run_phases and provide("root"):
            batches.append((run_with_sudo, [it.test for it in for_root]))
        elif for_root:
            requested.add("root")
            yield from for_root
        if programs := {need for it in waiting for need in it.needs} - requested - {"root"}:
            provide(*sorted(programs))
            requested |= programs
            batches.append((run, [it.test for it in waiting if "root" not in it.needs]))


def is_e2e(name: str) -> bool:
    """Tells whether a name starts with an end-to-end directory, or with one of its modules."""
    first, tests = name.split("::")[0], ROOT / "tests"
    return f"\nmod {first};" in (tests / "main.rs").read_text() or (
        first.isidentifier() and any(tests.glob(f"*/{first}.rs"))
    )


def build(e2e_only: bool, ignored: bool) -> list[Test] | None:
    """Builds the programs and the tests, and lists the tests. Returns None if the build fails."""
    targets = ["--test", E2E] if e2e_only else ["--tests"]
    command = ["cargo", "build", "--workspace", "--locked", "--bins", *targets]
    command += ["--message-format", "json-render-diagnostics"]
    built = subprocess.run(command, cwd=ROOT, text=True, stdout=subprocess.PIPE, check=False)
    if built.returncode != 0:
        return None
    tests = []
    for artifact in map(json.loads, built.stdout.splitlines()):
        if artifact["reason"] != "compiler-artifact" or not artifact["profile"]["test"]:
            continue
        binary, target = artifact["executable"], artifact["target"]
        directory = Path(artifact["manifest_path"]).parent
        crate = "viaduct" if directory == ROOT else os.path.relpath(directory, ROOT)
        prefix = f"{crate}/tests/{target['name']}::" if target["kind"] == ["test"] else f"{crate}/src::"
        prefix = "" if target["name"] == E2E else prefix
        ignored_names = list_tests(binary, "--ignored")
        names = ignored_names if ignored else list_tests(binary) - ignored_names
        flags = ("--ignored", "--show-output") if ignored else ()
        tests += [Test(prefix + name, (binary, *flags, "--exact", name), directory) for name in names]
    return sorted(tests, key=lambda test: (not is_e2e(test.name), test.name))


def shuffled(tests: list[Test]) -> list[Test]:
    """Shuffles the tests in a fixed way, so that those of a module that mostly waits do not run together.

    The long matrix tests come first. The short unit tests come last, to fill the time while the last
    end-to-end tests wait.
    """

    def order(test: Test) -> tuple[bool, bool, int]:
        return not is_e2e(test.name), not test.name.startswith("matrix::"), zlib.crc32(test.name.encode())

    return sorted(tests, key=order)


def list_tests(binary: str, *flags: str) -> set[str]:
    listed = subprocess.check_output([binary, "--list", "--format", "terse", *flags], text=True)
    return set(re.findall(r"^(.*): test$", listed, re.MULTILINE))


def named(tests: list[Test], name: str) -> list[Test]:
    """Returns the test of exactly this name, or the tests of this module. The directory is optional."""
    pattern = re.compile(rf"(\w+::)?{re.escape(name)}(::|$)")
    return [test for test in tests if pattern.match(test.name)]


def select(tests: list[Test], names: list[str]) -> list[Test]:
    """Selects by whole name or module if there is one, and by substring otherwise."""
    selected: list[Test] = []
    for name in names:
        matches = named(tests, name) or [test for test in tests if name in test.name]
        if not matches:
            sys.exit(f"no test matches {name}; ./dev test --list prints the names")
        selected += matches
    return list(dict.fromkeys(selected))


def check_lists(tests: list[Test]) -> None:
    """Exits on a stale entry. A renamed test would otherwise silently change its suite or run beside others."""
    for start in itertools.chain(SLOW_TESTS, EXCLUSIVE, *KERNEL_FEATURES.values()):
        if not any(test.name.startswith(start) for test in tests):
            sys.exit(f"tests/runner.py lists {start}, but no test's name starts with that")


def version(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:2]]


def skip_reason(test: Test) -> str | None:
    """Returns why the running kernel cannot run a test, or None if it can."""
    for (feature, since), starts in KERNEL_FEATURES.items():
        if test.name.startswith(starts) and version(os.uname().release) < version(since):
            return f"needs Linux {since} for {feature}"
    return None


def variants(tests: list[Test]) -> list[Test]:
    return [
        dataclasses.replace(test, setting=setting)
        for setting, names in VARIANTS.items()
        for test in select(tests, names)
    ]


def check(command: str) -> Test:
    return Test(command, tuple(command.split()), libtest=False)


@contextlib.contextmanager
def busy_cpus(count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(subprocess.Popen([sys.executable, "-c", SPIN], stdin=subprocess.PIPE))
        yield


def report(result: Result, show_output: bool) -> None:
    """Prints a result. The output of a failed test is also saved."""
    if result.skipped:
        print(f"{'skipped':15}  {result.test.label}: {result.skipped}", flush=True)
        return
    print(f"{'ok' if result.passed else 'FAILED':6} {result.seconds:6.1f} s  {result.test.label}", flush=True)
    if show_output or not result.passed:
        print(result.output, flush=True)
    if not result.passed:
        name = re.sub(r"\W+", "-", result.test.label)
        with tempfile.NamedTemporaryFile("w", prefix=f"{name}.", suffix=".log", dir=LOGS, delete=False) as log:
            log.write(result.output)
        print(f"saved as {os.path.relpath(log.name, ROOT)}\n", flush=True)


def summarise(results: list[Result], seconds: float) -> int:
    """Prints the failures and the totals, and saves the time of each test. Returns the exit code."""
    slowest = sorted(results, key=lambda result: -result.seconds)
    rows = [f"{it.seconds:.2f}\t{it.cpu_seconds:.2f}\t{it.test.label}\n" for it in slowest]
    (LOGS / "times.tsv").write_text("seconds\tCPU seconds\ttest\n" + "".join(rows))
    cpu = sum(result.cpu_seconds for result in results)
    print(f"\n{seconds:.0f} s, {cpu:.0f} CPU seconds; per test: {os.path.relpath(LOGS, ROOT)}/times.tsv")
    skipped = collections.Counter(result.skipped for result in results if result.skipped)
    for reason, count in skipped.most_common():
        print(f"{count} skipped: {reason}")
    runs = collections.Counter(result.test for result in results)
    failures = collections.Counter(result.test for result in results if result.failed)
    for test, count in sorted(failures.items(), key=lambda failure: failure[0].label):
        print(f"failed in {count} of {runs[test]} runs: {test.rerun}")
    totals = f"{sum(result.passed for result in results)} passed, {failures.total()} failed"
    print(f"{totals}, {skipped.total()} skipped" if skipped else totals)
    return 1 if failures else 0


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev test", description="Builds and runs tests. See docs/internals/testing.md."
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="a test, a module or part of a name; `all` adds the slow checks")
    add("--skip-default", action="store_true", help="with `all`: run only what a plain ./dev test leaves out")
    add("--list", action="store_true", help="print the names of the tests and run none")
    add("--ignored", action="store_true", help="run the named #[ignore] tests, show their output, apply no timeout")
    add("--repeat", type=positive, default=1, metavar="N", help="run each test N times")
    add("--busy", action="store_true", help="keep every CPU busy meanwhile")
    add("--jobs", type=positive, default=4 * CPUS, metavar="N", help="tests at once (%(default)s)")
    add("--timeout", type=positive, default=1200, metavar="SECONDS", help="for each test (%(default)s)")
    given = parser.parse_intermixed_args()
    given.all = given.names == ["all"]
    given.names = [] if given.all else given.names
    if given.skip_default and not given.all:
        parser.error("--skip-default needs `all`")
    if given.ignored and not given.names and not given.list:
        parser.error("--ignored needs the name of a test")
    return given


def main() -> int:
    # Unwind on SIGTERM too, so that running tests are killed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if sys.argv[1:] == ["--worker"]:
        return sudo_worker()
    given = arguments()
    e2e_only = bool(given.names) and all(map(is_e2e, given.names))
    built = build(e2e_only, given.ignored)
    # A name can start like an end-to-end module and still mean a part of other tests' names.
    if e2e_only and built and not all(named(built, name) for name in given.names):
        built = build(False, given.ignored)
    if built is None:
        print("the tests do not build\n0 passed, 1 failed")
        return 1
    if not given.names and not given.ignored:
        check_lists(built)
    default = [test for test in built if given.ignored or not test.name.startswith(SLOW_TESTS)]
    tests = select(built, given.names) if given.names else [check("cargo test --workspace --locked --doc"), *default]
    if given.all:
        slow = [test for test in built if test.name.startswith(SLOW_TESTS)]
        tests = slow + variants(built) + ([] if given.skip_default else tests)
    if given.list:
        print(*(test.label for test in tests), sep="\n")
        return 0
    LOGS.mkdir(parents=True, exist_ok=True)
    results = [Result(test, False, 0, 0, "", reason) for test in tests if (reason := skip_reason(test))]
    for result in results:
        report(result, show_output=False)
    tests = [test for test in tests if not skip_reason(test)]
    started, host_state = time.monotonic(), set(HOST_STATE.glob("*"))
    tests, timeout = shuffled(tests) * given.repeat, float("inf") if given.ignored else given.timeout
    phases = [
        run_with_setup(tests, given.jobs, timeout),
        # One at a time: they compile on all CPUs.
        schedule([check(command) for command in SLOW_CHECKS if given.all], 1, float("inf")),
    ]
    with busy_cpus(CPUS if given.busy else 0):
        for phase in phases:
            with contextlib.closing(phase):
                for result in phase:
                    if result.needs and os.environ.get("VIADUCT_TEST_STRICT"):
                        result = dataclasses.replace(result, skipped=None)
                    report(result, given.ignored)
                    results.append(result)
    if left := sorted(set(HOST_STATE.glob("*")) - host_state):
        print("the tests have left files behind:", *left)
        results.append(Result(check(f"ls {HOST_STATE}"), False, 0, 0, ""))
    return summarise(results, time.monotonic() - started)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
