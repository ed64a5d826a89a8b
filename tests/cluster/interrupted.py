"""A cluster whose start is interrupted leaves nothing."""

import signal
import subprocess
import sys
from pathlib import Path

from cluster import CLUSTERS
from machines import first_processes, groups_of


def check(name):
    """Starts a cluster beside others, and ends that in the middle; what is left."""
    folder = CLUSTERS / name
    command = [sys.executable, Path(__file__).parent, "--name", name, "up"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as start:
        for line in start.stdout:
            if "starting kubeadm init" in line:
                start.send_signal(signal.SIGTERM)
    left = [f"process {pid} ({machine})" for machine, pid in first_processes(folder).items()]
    left += map(str, groups_of(folder))
    if start.returncode != 128 + signal.SIGTERM:
        left.append(f"the start was not interrupted: exit code {start.returncode}")
    return left + [str(folder)] * folder.exists()
