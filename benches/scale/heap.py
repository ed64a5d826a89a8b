"""Measures a process's heap with the counting library in heap.c."""

import ctypes
import functools
import mmap
from pathlib import Path

from harness import sandbox, soak


@functools.cache
def environment() -> dict[str, str]:
    """Compiles the library, and returns the environment variable that loads it."""
    library, source = soak.RUN / "heap.so", Path(__file__).with_suffix(".c")
    sandbox.run("cc", "-O2", "-shared", "-fPIC", f'-DCOUNTER_DIRECTORY="{soak.RUN}"', "-o", library, source)
    return {"LD_PRELOAD": str(library)}


class Peak:
    """The peak of a process's live heap bytes since this object's creation."""

    def __init__(self, pid: int) -> None:
        with (soak.RUN / f"heap-{pid}").open("r+b") as file:
            self.live, self.peak = (ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 0), it) for it in (0, 8))
        self.peak.value = self.baseline = self.live.value

    def growth_mb(self) -> float:
        return (self.peak.value - self.baseline) / 1e6
