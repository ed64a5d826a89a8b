"""Prints the results, and decides whether the run passed."""

import collections

MEMORY_LIMIT_PERCENT, MEMORY_MINUTES = 5, 10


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


def report(minutes, faults, load, denied, churn, memory, errors):
    """Prints the details and then the table. Returns whether the run passed."""
    allowances = [it for fault in faults for it in fault.allowances]
    broken, lost, excused = [], [], collections.Counter()
    for loss in load.losses:
        datagram = loss.kind in ("udp", "dns")
        if any(it.excuses(loss) for it in allowances):
            excused["datagrams" if datagram else "connections"] += 1
        else:
            (lost if datagram else broken).append((loss.at, f"{loss.kind} {loss.path.name}: {loss.reason}"))
    delivered = list(denied.delivered)
    print_events("Connections broken", broken, faults, load.start)
    print_events("Packets lost beyond the allowances", lost, faults, load.start)
    print_events("Denied packets delivered", delivered, faults, load.start)
    for error in errors:
        print(f"\nError: {error}")

    sizes = memory.growth()
    name = max(sizes, key=lambda it: sizes[it][1] / sizes[it][0])
    before, after = sizes[name]
    growth = 100 * (after / before - 1)
    leaked = growth > MEMORY_LIMIT_PERCENT and minutes >= MEMORY_MINUTES
    survived = sum(it.recovered for it in faults)
    connections = f"{load.attempts('stream')} long-lived, {load.attempts('connection')} new"
    rows = [
        ("Faults survived", f"{survived} of {len(faults)}", f"{churn.cycles} cycles of object churn"),
        ("Connections broken", len(broken), f"of {connections}; {excused['connections']} more allowed"),
        ("Packets lost", len(lost), f"of {load.attempts('udp', 'dns')}; {excused['datagrams']} more allowed"),
        ("Denied packets delivered", len(delivered), f"of {denied.sent}"),
        ("Memory growth", f"{growth:+.1f} %", f"{name}, {before / 1024:.1f} to {after / 1024:.1f} MiB"),
    ]
    print("\n| Measure                  | Result   | Detail |\n|---|---|---|")
    for measure, result, detail in rows:
        print(f"| {measure:<24} | {result!s:<8} | {detail} |")
    return not (broken or delivered or errors or leaked)
