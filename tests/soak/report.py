"""Prints the results, and decides whether the run passed."""

import collections
import math
import time

from memory import LIMIT_PERCENT, MIN_LEAK_KB, MIN_MINUTES

FLUSH_LIMIT = "DNATed, broken by a flush"


def print_events(title, events, faults, origin):
    """Prints pairs of time and description, grouped by description and by the preceding fault."""
    groups = collections.defaultdict(list)
    for at, description in sorted(events):
        fault = next((it for it in reversed(faults) if it.start <= at), None)
        start = fault.start if fault else origin
        groups[f"{fault or 'start'} at {start - origin:.0f} s", description].append(at - start)
    if groups:
        print(f"\n{title}:")
    for (fault, description), times in list(groups.items())[:40]:
        print(f"  {times[0]:.2f} to {times[-1]:.2f} s after {fault}: {len(times)} x {description}")
    if len(groups) > 40:
        print(f"  and {len(groups) - 40} more")


def report_memory(memory, minutes):
    """Prints each process's memory. Returns the table's row, and whether the growth fails the run."""
    growths = memory.growth()
    print("\nMemory after the warm-up, midway and at the end:")
    for it in growths:
        print(f"  {it.name}: {it.warm / 1024:.1f}, {it.midway / 1024:.1f}, {it.last / 1024:.1f} MiB")
    worst = max(growths, key=lambda it: (it.is_leak, it.percent))
    detail = f"{worst.name}, {worst.warm / 1024:.1f} to {worst.last / 1024:.1f} MiB"
    is_evaluated = minutes >= MIN_MINUTES
    limit = f"; limit {LIMIT_PERCENT} %, at least {MIN_LEAK_KB} kB"
    detail += limit if is_evaluated else f"; NOT CHECKED in a run below {MIN_MINUTES} minutes"
    return ("Memory growth", f"{worst.percent:+.1f} %", detail), is_evaluated and worst.is_leak


def report(faults, load, denied, churn, memory, underlay, errors):
    """Prints the details and then the table. Returns whether the run passed."""
    minutes = (time.monotonic() - load.start) / 60
    broken, flushed, lost, excused = [], [], [], collections.Counter()
    for loss in list(load.losses):
        datagram = loss.kind in ("udp", "dns")
        event = (loss.at, f"{loss.kind} {loss.path.name}: {loss.reason}")
        if any(it.excuses(loss) for it in faults):
            excused["datagrams" if datagram else "connections"] += 1
        elif any(it.removed_nat(loss) for it in faults):
            flushed.append((loss.kind, event))
        else:
            (lost if datagram else broken).append(event)
    delivered = list(denied.delivered)
    print_events(FLUSH_LIMIT, [event for _, event in flushed], faults, load.start)
    print_events("Connections broken", broken, faults, load.start)
    print_events("Packets lost beyond the allowances", lost, faults, load.start)
    print_events("Denied packets delivered", delivered, faults, load.start)
    plaintext = list(underlay.plaintext) if underlay else []
    print_events("Plaintext on the underlay", plaintext, faults, load.start)
    memory_row, leaked = report_memory(memory, minutes)
    for error in errors:
        print(f"\nError: {error}")

    # A fault that an interruption cut short has no result.
    finished = [it for it in faults if it.end < math.inf]
    survived = f"{sum(it.recovered for it in finished)} of {len(finished)}"
    connections = f"{load.attempts('stream')} long-lived, {load.attempts('connection')} new"
    flushes, streams = sum(it.kind == "flush" for it in faults), sum(kind == "stream" for kind, _ in flushed)
    rows = [
        ("Faults survived", survived, f"in {minutes:.1f} minutes, with {churn.cycles} cycles of object churn"),
        ("Connections broken", len(broken), f"of {connections}; {excused['connections']} more allowed"),
        (FLUSH_LIMIT, len(flushed), f"known limit of `nft flush ruleset`; {streams} long-lived; flushes: {flushes}"),
        ("Packets lost", len(lost), f"of {load.attempts('udp', 'dns')}; {excused['datagrams']} more allowed"),
        ("Denied packets delivered", len(delivered), f"of {denied.sent}"),
        memory_row,
    ]
    if underlay:
        rows.append(("Plaintext on the underlay", len(plaintext), f"beside {underlay.encrypted} WireGuard packets"))
    print("\n| Measure                   | Result   | Detail |\n|---|---|---|")
    for measure, result, detail in rows:
        print(f"| {measure:<25} | {result!s:<8} | {detail} |")
    return not (broken or delivered or plaintext or errors or leaked)
