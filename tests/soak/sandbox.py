"""Confines the soak test to its own mount, PID and network namespaces.

The kernel removes every process, mount, device and BPF pin inside when the first process ends.
"""

import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback

CLONE_NEWNS, CLONE_NEWPID, CLONE_NEWNET = 0x20000, 0x20000000, 0x40000000
PR_SET_PDEATHSIG = 1
# Seconds that one step may take. It is far beyond any scheduling delay on a busy machine.
STEP_TIMEOUT = 120
# Seconds that an interrupted run has for printing its results.
INTERRUPT_TIMEOUT = 30
libc = ctypes.CDLL(None, use_errno=True)
errors = []  # Each of them fails the run at its end.


class Failure(Exception):
    """A step that failed or timed out."""


def check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def step(name):
    """Records an exception in `errors`, so that the run continues after a failed step."""
    try:
        yield
    except Exception as error:
        errors.append(f"{name}: {error}" if isinstance(error, Failure) else f"{name}: {error!r}")
        print(f"Error: {errors[-1]}")


def interrupt(*_):
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt


def confine(main):
    """Runs `main` as the first process of new namespaces, and returns its exit code.

    SIGHUP, SIGINT and SIGTERM raise `KeyboardInterrupt` in `main`, once.
    """
    check(libc.unshare(CLONE_NEWPID))
    child = os.fork()
    if child == 0:
        code = 1
        try:
            check(libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL))
            signal.signal(signal.SIGTERM, interrupt)
            os.setsid()
            check(libc.unshare(CLONE_NEWNS | CLONE_NEWNET))
            run("mount", "--no-mtab", "--make-rprivate", "/")
            for kind, path in [("tmpfs", "/run"), ("proc", "/proc"), ("bpf", "/sys/fs/bpf")]:
                run("mount", "--no-mtab", "-t", kind, kind, path)
            code = main()
        except Failure as failure:
            print(f"soak: FAILED: {failure}", file=sys.stderr)
        except KeyboardInterrupt:
            code = 130
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def forward(*_):
        os.kill(child, signal.SIGTERM)
        signal.alarm(INTERRUPT_TIMEOUT)

    signal.signal(signal.SIGALRM, lambda *_: os.kill(child, signal.SIGKILL))
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, forward)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if code >= 0 else 130


def inside(namespace, *command):
    """Returns a command line for a network namespace. `ip netns exec` would hide the bpffs."""
    return ["nsenter", f"--net=/run/netns/{namespace}", "--", *command]


def run(*command, **options):
    """Runs a command and returns its output."""
    line = " ".join(map(str, command))
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=STEP_TIMEOUT, **options)
    except subprocess.TimeoutExpired:
        raise Failure(f"{line}: timed out") from None
    if done.returncode != 0:
        raise Failure(f"{line}: {done.stdout}{done.stderr}".strip())
    return done.stdout


def open_socket(namespace, kind, family=socket.AF_INET, protocol=0):
    """Creates a socket in a network namespace. `None` is the switch, where the test itself runs."""
    if namespace is None:
        return socket.socket(family, kind, protocol)
    with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{namespace}") as target:
        check(libc.setns(target.fileno(), CLONE_NEWNET))
        try:
            return socket.socket(family, kind, protocol)
        finally:
            check(libc.setns(home.fileno(), CLONE_NEWNET))


def background(function, *arguments):
    """Starts a thread. An exception in it fails the run, since a dead thread measures nothing."""

    def guarded():
        with step(function.__name__):
            function(*arguments)

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def wait_for(description, attempt):
    """Repeats `attempt` until it returns a true value without raising, and returns that value."""
    deadline, reason = time.monotonic() + STEP_TIMEOUT, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except (OSError, Failure) as error:
            reason = f": {error}"
        time.sleep(0.25)
    raise Failure(f"timed out waiting for {description}{reason}")


def shut_down(sock):
    """Wakes the threads that block on a socket."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
