"""Reduces the rounds to medians and ratios, and formats them as a table."""

import itertools
import statistics
from collections.abc import Iterator
from dataclasses import dataclass

from rows import Case, Row
from sustained import Turn


@dataclass
class Result:
    """One row of the table."""

    name: str
    title: str
    group: str
    unit: str
    # The median rate of each column.
    rates: dict[str, float]
    # The ratio of the medians, and the range of the rounds' ratios.
    ratio: float
    min_ratio: float
    max_ratio: float
    aim: float | None
    met: bool
    # The failed exchanges of each column, in a sustained row.
    failures: dict[str, int]


def summarize(row: Row, samples: dict[Case, list[float]], turns: dict[Case, list[Turn]]) -> Result:
    columns = {name: samples[case] for name, case in row.cases.items()}
    rates = {name: statistics.median(values) for name, values in columns.items()}
    ratios = [ours / (theirs or 1) for ours, theirs in zip(columns["viaduct"], columns["baseline"], strict=True)]
    ratio = rates["viaduct"] / (rates["baseline"] or 1)
    group, unit = row.comparison.title, row.workload.unit
    failures = {name: sum(it.failures for it in turns[case]) for name, case in row.cases.items() if case in turns}
    met = (row.aim is None or ratio >= row.aim) and failures.get("viaduct", 0) <= failures.get("baseline", 0)
    return Result(row.name, row.title, group, unit, rates, ratio, min(ratios), max(ratios), row.aim, met, failures)


def groups(results: list[Result]) -> Iterator[tuple[str, Iterator[Result]]]:
    return itertools.groupby(results, lambda it: it.group)


def format_rate(rate: float) -> str:
    return f"{rate:,.0f}" if rate >= 1000 else f"{rate:.2f}"


def table(results: list[Result]) -> str:
    line = "{:33}{:14}{:>10}{:>11}{:>9}{:>9}{:>7}{:>16}{:>6}  {:8}{}".format
    lines = [line("", "Unit", "Viaduct", "Baseline", "Kernel", "veth", "Ratio", "Min to max", "Aim", "", "")]
    for group, members in groups(results):
        lines.append(group)
        for it in members:
            columns = ("viaduct", "baseline", "kernel", "veth")
            rates = (format_rate(it.rates[column]) if column in it.rates else "" for column in columns)
            ratios = f"{it.ratio:.2f}", f"{it.min_ratio:.2f} to {it.max_ratio:.2f}"
            aim = (f"{it.aim:.2f}", "met" if it.met else "MISSED") if it.aim else ("", "")
            failures = "failures: {viaduct:,} against {baseline:,}".format(**it.failures) if it.failures else ""
            lines.append(line(f"  {it.title}", it.unit, *rates, *ratios, *aim, failures))
    return "\n".join(it.rstrip() for it in lines)
