"""Debian's dpdk-testpmd as a UDP echo server on memif: its command, and the files of its image."""

import re
import shutil
import subprocess
from pathlib import Path

PORT, USER, QUEUES = 2152, 65534, 4
RESTART = Path(__file__).resolve().parents[2] / "examples/memif-restart.sh"


def command(buffer_size: int = 2048, queues: int = QUEUES, zero_copy: bool = False) -> list[str]:
    """Returns the command of docs/memif.md, without the option that selects the user interface."""
    return (
        "dpdk-testpmd --no-huge -m 256 --no-pci --no-shconf --no-telemetry"
        f"{' --single-file-segments' * zero_copy}"
        f" --vdev net_memif,socket=viaduct/memif,bsize={buffer_size}{',zero-copy=yes' * zero_copy}"
        f" -- --no-mlockall --total-num-mbufs=8192 --rxq={queues} --txq={queues} --forward-mode=5tswap"
    ).split()


def supervised(buffer_size=2048):
    """Returns the command that runs in the image, and that reconnects."""
    return [f"/{RESTART.name}", *command(buffer_size), "--stats-period=60"]


def install(root):
    """Copies the programs, the memif driver and their libraries from this machine to a new directory."""
    for name in ("bin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    for name in ("dev", "proc", "sys", "tmp"):
        (root / name).mkdir()
    files = [f"/usr/bin/{it}" for it in ("dpdk-testpmd", "sh", "grep", "sleep")]
    files.append(str(next(Path("/usr/lib").glob("*/dpdk/pmds-*/librte_net_memif.so"))))
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *files], text=True))
    # The C library loads it to cancel a thread.
    libraries.append(str(Path(files[-1]).parents[2] / "libgcc_s.so.1"))
    drivers = {str(Path(files[-1]).with_name("librte_mempool_ring.so"))}
    for file in {*files, *libraries, *drivers}:
        copy = root / file.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    shutil.copy(RESTART, root)
    subprocess.run(["chmod", "-R", "u=rwX,go=rX", root], check=True)
    (root / "tmp").chmod(0o1777)
