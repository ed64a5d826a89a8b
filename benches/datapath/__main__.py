"""Compares Viaduct with the kernel, Open vSwitch, wireguard-go, nginx and HAProxy. See docs/performance.md."""

import argparse
import dataclasses
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "scale"))

import chart
from encrypted import build_wireguard_go
from harness import BINARIES, ROOT, Json, fail, run_confined, sandbox
from results import format_rate, summarize, table
from rigs import RigWorkload
from rows import BASELINE_ROWS, CASES, DESIGN_ROWS, ROWS, SYSTEMS, Case, Row, baseline_systems
from topology import System
from workloads import Workload, compile_generator

# The background load, in cores, above which the figures are unreliable.
MAX_BACKGROUND_CORES = 0.1


def parse_arguments() -> argparse.Namespace:
    names = ", ".join(it.name for it in ROWS + DESIGN_ROWS + BASELINE_ROWS)
    parser = argparse.ArgumentParser(
        prog="./dev bench",
        description=__doc__,
        epilog=f"Rows: {names}. Cases: {', '.join(map(str, CASES))}.",
    )
    add = parser.add_argument
    add("--rounds", type=int, default=9, help="the number of interleaved rounds (default: 9)")
    add("--seconds", type=float, default=1, help="the length of one measurement; TCP rounds it up (default: 1)")
    add("--rows", default="", metavar="REGEX", help="measure only the rows whose names match")
    add("--baseline", type=Path, metavar="DIRECTORY", help="compare with another build's binaries instead")
    add("--output", type=Path, default=ROOT / "target/bench", metavar="DIRECTORY", help="default: target/bench")
    add("--hold", choices=list(map(str, CASES)), metavar="CASE", help="run only this case, once, for --seconds")
    add("--during", metavar="COMMAND", help="with --hold: run this meanwhile, such as 'perf record -ag sleep 10'")
    options = parser.parse_args()
    rows = BASELINE_ROWS if options.baseline else ROWS + DESIGN_ROWS
    try:
        options.rows = [it for it in rows if re.search(options.rows or "^(?!design)", it.name)]
    except re.error as error:
        parser.error(f"--rows: {error}")
    if not options.rows:
        parser.error("--rows matches no row")
    if options.baseline and not all((options.baseline / it).exists() for it in ("viaduct", "viaduct-cni")):
        parser.error(f"--baseline: {options.baseline} must contain viaduct and viaduct-cni")
    if options.rounds < 1 or not 0 < options.seconds <= 3600:
        parser.error("--rounds must be at least 1, and --seconds above 0 and at most 3600")
    if options.during and not options.hold:
        parser.error("--during needs --hold")
    if options.hold and "/baseline" in options.hold and not options.baseline:
        parser.error(f"{options.hold} needs --baseline")
    return options


def busy_cores(seconds: float = 0.5) -> float:
    def idle_seconds() -> float:
        return sum(map(int, Path("/proc/stat").read_text().split()[4:6])) / os.sysconf("SC_CLK_TCK")

    start, before = time.monotonic(), idle_seconds()
    time.sleep(seconds)
    return max(0.0, os.sysconf("SC_NPROCESSORS_ONLN") - (idle_seconds() - before) / (time.monotonic() - start))


def describe_machine() -> Json:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cpu = model[1] if model else os.uname().machine
    return {"cpu": cpu, "cores": len(os.sched_getaffinity(0)), "kernel": os.uname().release}


def measure(case: Case, system: System, seconds: float) -> float:
    assert isinstance(case.workload, Workload)
    try:
        rate = case.workload.measure(system, seconds)
    except sandbox.Failure as failure:
        fail(f"{case}: {failure}")
    return rate if rate > 0 else fail(f"{case}: nothing arrived")


def hold(case: Case, seconds: float, command: str | None) -> None:
    system = SYSTEMS[case.system](case.system)
    with system.resumed():
        print(f"Running {case} for {seconds:g} s")
        helper = subprocess.Popen(["sh", "-c", command]) if command else None
        rate = measure(case, system, seconds)
        if helper and helper.wait() != 0:
            fail(f"`{command}` exited with {helper.returncode}")
        system.verify()
    print(f"{case}: {format_rate(rate)} {case.workload.unit}")


def run_rounds(cases: list[Case], rounds: int, seconds: float) -> tuple[dict[Case, list[float]], list[float]]:
    """Returns each case's rate in each round, and the background load before each round."""
    systems = {name: start(name) for name, start in SYSTEMS.items() if any(it.system == name for it in cases)}
    samples: dict[Case, list[float]] = {it: [] for it in cases}
    background = []
    for number in range(rounds if cases else 0):
        print(f"Round {number + 1} of {rounds}", file=sys.stderr)
        background.append(busy_cores())
        # Alternating the order cancels a steady drift.
        for case in reversed(cases) if number % 2 else cases:
            with systems[case.system].resumed():
                samples[case].append(measure(case, systems[case.system], seconds))
    for system in systems.values():
        with system.resumed():
            system.verify()
    return samples, background


def run_rigs(cases: list[Case], rounds: int, seconds: float) -> dict[Case, list[float]]:
    samples: dict[Case, list[float]] = {}
    for workload in dict.fromkeys(it.workload for it in cases if isinstance(it.workload, RigWorkload)):
        print(f"{rounds} rounds of {workload.name}", file=sys.stderr)
        systems = sorted({it.system for it in cases if it.workload == workload})
        samples |= {Case(workload, it): rates for it, rates in workload.run(systems, rounds, seconds).items()}
    return samples


def compare(rows: list[Row], rounds: int, seconds: float, output: Path) -> None:
    start = time.monotonic()
    output.mkdir(parents=True, exist_ok=True)
    cases = [case for row in rows for case in row.cases.values()]
    before_rigs = busy_cores()
    samples = run_rigs(cases, rounds, seconds)
    between_pods, background = run_rounds([it for it in CASES if it in cases], rounds, seconds)
    samples |= between_pods
    background.insert(0, before_rigs)
    results = [summarize(it, samples) for it in rows]
    print(f"\n{table(results)}\n")
    print(f"Medians of {rounds} rounds of {seconds:g} s. Ratio: Viaduct divided by the baseline, in each round.")
    if noisy := [it for it in background if it > MAX_BACKGROUND_CORES]:
        print(f"WARNING: other processes used up to {max(noisy):.1f} cores before {len(noisy)} of the rounds.")
    machine = describe_machine()
    report = {
        "machine": machine,
        "binaries": str(BINARIES),
        "seconds": seconds,
        "background_cores": background,
        "rows": [dataclasses.asdict(it) for it in results],
        "samples": {str(case): rates for case, rates in samples.items()},
    }
    (output / "datapath.json").write_text(json.dumps(report, indent=2) + "\n")
    caption = "{cpu}, {cores} cores, Linux {kernel}".format(**machine)
    (output / "performance.svg").write_text(chart.draw(results, caption))
    print(f"Wrote datapath.json and performance.svg to {output}, after {time.monotonic() - start:.0f} s")


def benchmark(options: argparse.Namespace) -> None:
    compile_generator()
    if options.baseline:
        SYSTEMS.update(baseline_systems(options.baseline.resolve()))
    if options.hold:
        hold(next(it for it in CASES if str(it) == options.hold), options.seconds, options.during)
    else:
        compare(options.rows, options.rounds, options.seconds, options.output)


if __name__ == "__main__":
    arguments = parse_arguments()
    selected = [arguments.hold] if arguments.hold else [it.comparison.baseline for it in arguments.rows]
    # The sandbox has no network.
    if any(it.endswith("wireguard-go") for it in selected):
        build_wireguard_go()
    run_confined(lambda: benchmark(arguments))
