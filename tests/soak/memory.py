"""Samples the anonymous resident memory of the processes that live for the whole run."""

import re
import statistics
import time
from pathlib import Path

from sandbox import Failure, background


class Memory:
    def __init__(self, cluster):
        first = cluster.nodes[0]
        self.processes = {f"agent {first.name}": first.agent} | {f"ingress {it.name}": it.proxy for it in cluster.nodes}
        self.samples = {name: [] for name in self.processes}
        background(self.sample)

    def sample(self):
        while True:
            for name, process in self.processes.items():
                if process.poll() is not None:
                    raise Failure(f"{name} exited with {process.returncode}")
                status = Path(f"/proc/{process.pid}/status").read_text()
                self.samples[name].append(int(re.search(r"RssAnon:\s*(\d+)", status)[1]))
            time.sleep(1)

    def growth(self):
        """Returns each process's median kB over a tenth of the run, after the first third and at the end."""
        result = {}
        for name, samples in self.samples.items():
            warm, window = len(samples) // 3, max(len(samples) // 10, 1)
            result[name] = statistics.median(samples[warm : warm + window]), statistics.median(samples[-window:])
        return result
