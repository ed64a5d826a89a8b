"""Samples the anonymous memory of the processes that live for the whole run.

A restart would reset a process's memory and hide a leak, so restarted agents are not measured.
"""

import re
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

from sandbox import Failure, background

LIMIT_PERCENT = 5
# An allocator's retained pages drift by half a MiB, which exceeds that share of an ingress proxy's
# memory. Less growth than this is therefore no sign of a leak.
MIN_LEAK_KB = 1024
# In a shorter run, the first third is too short a warm-up: heaps still grow when a process meets a
# kind of fault for the first time, and bounded histories are still filling.
MIN_MINUTES = 30


@dataclass
class Growth:
    """A process's median kB over a tenth of the run: after the warm-up, midway from there, and at the end."""

    name: str
    warm: float
    midway: float
    last: float

    @property
    def percent(self):
        return 100 * (self.last / self.warm - 1)

    @property
    def is_leak(self):
        return self.percent > LIMIT_PERCENT and self.last - self.warm > MIN_LEAK_KB


def anonymous_kb(name, process):
    """Includes swapped pages, so that other load on the machine does not change the result."""
    if process.poll() is not None:
        raise Failure(f"{name} exited with {process.returncode}")
    status = Path(f"/proc/{process.pid}/status").read_text()
    return sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s*(\d+)", status)))


class Memory:
    def __init__(self, cluster):
        first = cluster.nodes[0]
        processes = {f"agent {first.name}": first.agent} | {f"ingress {it.name}": it.proxy for it in cluster.nodes}
        self.samples = {name: [anonymous_kb(name, process)] for name, process in processes.items()}
        for name, process in processes.items():
            background(self.sample, name, process)

    def sample(self, name, process):
        while True:
            time.sleep(1)
            self.samples[name].append(anonymous_kb(name, process))

    def growth(self):
        """Returns each process's growth. The warm-up is the first third of the run."""
        result = []
        for name, samples in self.samples.items():
            window = max(len(samples) // 10, 1)
            warm, last = len(samples) // 3, len(samples) - window
            medians = [statistics.median(samples[at : at + window]) for at in (warm, (warm + last) // 2, last)]
            result.append(Growth(name, *medians))
        return result
