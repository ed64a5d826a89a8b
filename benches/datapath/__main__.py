"""Compares Viaduct with the kernel, Open vSwitch, wireguard-go, nginx and HAProxy. See docs/performance.md."""

import argparse
import dataclasses
import json
import os
import re
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "scale"))

import chart
from encrypted import build_wireguard_go
from harness import BINARIES, ROOT, Json, fail, run_confined, sandbox
from results import format_rate, summarize, table
from rigs import RigWorkload
from rows import (
    BASELINE_ROWS,
    CASES,
    CHURN_ROWS,
    DESIGN_ROWS,
    MEMIF_ROWS,
    ROWS,
    SUSTAINED_CASES,
    SUSTAINED_ROWS,
    SYSTEMS,
    Case,
    Row,
    baseline_systems,
)
from sustained import STEADY_SECONDS, SustainedWorkload, Turn
from topology import CHURN_PORTS, System
from workloads import Workload, compile_generator

# The background load, in cores, above which the figures are unreliable.
MAX_BACKGROUND_CORES = 0.1
ALL_ROWS = SUSTAINED_ROWS + CHURN_ROWS + ROWS + DESIGN_ROWS
CASES_BY_NAME = {str(it): it for it in CASES + SUSTAINED_CASES}


def parse_arguments() -> argparse.Namespace:
    names = ", ".join(it.name for it in ALL_ROWS + MEMIF_ROWS + BASELINE_ROWS)
    parser = argparse.ArgumentParser(
        prog="./dev bench",
        description=__doc__,
        epilog=f"Rows: {names}. Cases: {', '.join(CASES_BY_NAME)}.",
    )
    add = parser.add_argument
    add("--sustained", action="store_true", help="measure the rows about new and open flows: ./dev bench sustained")
    add("--memif", action="store_true", help="measure the memif rows: ./dev bench memif, which has 5 rounds")
    add("--rounds", type=int, help="the number of interleaved rounds (default: 9, and 1 for sustained rows)")
    add("--seconds", type=float, help="the length of one measurement (default: 1, and 60 for sustained rows)")
    add("--only", choices=("viaduct", "baseline"), help="with --sustained or --memif: run only this side of each row")
    add("--ports", type=int, choices=(8, 32, 256), default=len(CHURN_PORTS), help="destination ports of sustained rows")
    add("--rows", default="", metavar="REGEX", help="measure only the rows whose names match")
    add("--baseline", type=Path, metavar="DIRECTORY", help="compare with another build's binaries instead")
    add("--output", type=Path, default=ROOT / "target/bench", metavar="DIRECTORY", help="default: target/bench")
    add("--hold", choices=CASES_BY_NAME, metavar="CASE", help="run only this case, once, for --seconds")
    add("--during", metavar="COMMAND", help="with --hold: run this meanwhile, such as 'perf record -ag sleep 10'")
    options = parser.parse_args()
    if options.baseline:
        rows = BASELINE_ROWS
    elif options.memif:
        rows = MEMIF_ROWS
    elif options.rows:
        rows = ALL_ROWS
    else:
        rows = SUSTAINED_ROWS if options.sustained else ROWS
    if options.sustained:
        rows = [it for it in rows if isinstance(it.workload, SustainedWorkload)]
    try:
        options.rows = [it for it in rows if re.search(options.rows, it.name)]
    except re.error as error:
        parser.error(f"--rows: {error}")
    if not options.rows:
        parser.error("--rows matches no row")
    if options.baseline and not all((options.baseline / it).exists() for it in ("viaduct", "viaduct-cni")):
        parser.error(f"--baseline: {options.baseline} must contain viaduct and viaduct-cni")
    if any(it is not None and not it > 0 for it in (options.rounds, options.seconds)) or (options.seconds or 0) > 3600:
        parser.error("--rounds must be at least 1, and --seconds above 0 and at most 3600")
    if options.only and not (options.sustained or options.memif):
        parser.error("--only needs --sustained or --memif")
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


def hold(case: Case, seconds: float | None, ports: int, command: str | None) -> None:
    seconds = seconds or (STEADY_SECONDS if case in SUSTAINED_CASES else 1)
    system = SYSTEMS[case.system](case.system)
    with system.resumed():
        print(f"Running {case} for {seconds:g} s")
        helper = subprocess.Popen(["sh", "-c", command]) if command else None
        if isinstance(case.workload, SustainedWorkload):
            result = str(case.workload.measure(system, seconds, ports))
        else:
            result = f"{format_rate(measure(case, system, seconds))} {case.workload.unit}"
        if helper and helper.wait() != 0:
            fail(f"`{command}` exited with {helper.returncode}")
        system.verify()
    print(f"{case}: {result}")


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


def run_turns(cases: list[Case], options: argparse.Namespace) -> dict[Case, list[Turn]]:
    """Runs those of the cases that are sustained."""
    turns: dict[Case, list[Turn]] = {it: [] for it in SUSTAINED_CASES if it in cases}
    for number in range(options.rounds or 1):
        for case in reversed(turns) if number % 2 else turns:
            assert isinstance(case.workload, SustainedWorkload)
            start = partial(SYSTEMS[case.system], case.system)
            turns[case].append(case.workload.take_turn(start, options.seconds or STEADY_SECONDS, options.ports))
            print(f"{case}: {turns[case][-1]}")
            # The kernel frees the sandbox's namespaces and maps in the background.
            if all(busy_cores() > MAX_BACKGROUND_CORES for _ in range(8)):
                print("WARNING: the machine is not idle.")
    return turns


def compare(rows: list[Row], options: argparse.Namespace) -> None:
    rounds, seconds, output = options.rounds or 9, options.seconds or 1, options.output
    start = time.monotonic()
    output.mkdir(parents=True, exist_ok=True)
    cases = [case for row in rows for case in row.cases.values()]
    before_rigs = busy_cores()
    turns = run_turns(cases, options)
    samples = {case: [it.rate for it in taken] for case, taken in turns.items()}
    samples |= run_rigs(cases, rounds, seconds)
    between_pods, background = run_rounds([it for it in CASES if it in cases], rounds, seconds)
    samples |= between_pods
    background.insert(0, before_rigs)
    results = [summarize(it, samples, turns) for it in rows]
    print(f"\n{table(results)}\n")
    if turns:
        print("Sustained rows have the rate in the last third of a turn, and the failures of all turns.")
    if len(turns) < len(samples):
        print(f"Medians of {rounds} rounds of {seconds:g} s.")
    print("Ratio: Viaduct divided by the baseline. Min to max: that ratio in single rounds.")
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
        "turns": {str(case): [dataclasses.asdict(it) for it in taken] for case, taken in turns.items()},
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
        hold(CASES_BY_NAME[options.hold], options.seconds, options.ports, options.during)
    elif options.only and options.memif:
        cases = list(dict.fromkeys(it.cases[options.only] for it in options.rows))
        for case, rates in run_rounds(cases, options.rounds or 1, options.seconds or 1)[0].items():
            print(f"{case}: {'; '.join(map(format_rate, rates))} {case.workload.unit}")
    elif options.only:
        run_turns([it.cases[options.only] for it in options.rows], options)
    else:
        compare(options.rows, options)


if __name__ == "__main__":
    arguments = parse_arguments()
    selected = [arguments.hold] if arguments.hold else [it.comparison.baseline for it in arguments.rows]
    # The sandbox has no network.
    if any(it.endswith("wireguard-go") for it in selected):
        build_wireguard_go()
    run_confined(lambda: benchmark(arguments))
