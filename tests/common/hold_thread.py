"""hold_thread.py PID NAME: stops a future thread of a process as soon as it has taken its name.

Prints "ready" once it watches the main thread for new threads, and "held" once the thread is
stopped. The thread runs on when this script is killed.
"""

import ctypes
import os
import signal
import sys
from pathlib import Path

# See ptrace(2).
CONT, DETACH, SYSCALL, SEIZE = 7, 17, 24, 0x4206
O_TRACESYSGOOD, O_TRACECLONE, WALL = 1, 8, 0x40000000
libc = ctypes.CDLL(None, use_errno=True)
libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]


def ptrace(request, tid, data=0):
    if libc.ptrace(request, tid, None, data) != 0:
        sys.exit(f"ptrace: {os.strerror(ctypes.get_errno())}")


def name_of(tid):
    return Path(f"/proc/{tid}/comm").read_text().strip()


def main(pid, name):
    """Steps each new thread through its system calls until it has renamed itself."""
    ptrace(SEIZE, pid, O_TRACESYSGOOD | O_TRACECLONE)
    print("ready", flush=True)
    held = False
    while True:
        # A plain wait clears the signal of a stop, and killing this script would then lose it.
        stop = os.waitid(os.P_ALL, 0, os.WEXITED | os.WSTOPPED | os.WNOWAIT | WALL)
        tid, number = stop.si_pid, stop.si_status & 0x7F
        if stop.si_code != os.CLD_TRAPPED or number == signal.SIGTRAP:
            os.waitpid(tid, WALL)
        if stop.si_code != os.CLD_TRAPPED:
            continue
        # Stops at system calls and ptrace events report SIGTRAP. Any other signal is passed on.
        pending = 0 if number == signal.SIGTRAP else number
        if held:
            ptrace(DETACH, tid, pending)
        elif tid == pid:
            ptrace(CONT, tid, pending)
        elif name_of(tid) == name:
            held = True
            print("held", flush=True)
        else:
            ptrace(SYSCALL if name_of(tid) == name_of(pid) else DETACH, tid, pending)


main(int(sys.argv[1]), sys.argv[2])
