"""Checks ./dev commands without running them, and prints one line for each that is wrong.

The argument is a JSON list of [place, arguments, whether required arguments may be missing].
"""

import contextlib
import functools
import io
import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

CLUSTER = "tests/cluster/__main__.py"
BENCH = "benches/datapath/__main__.py"
RUNNER = "tests/runner.py"


def case_labels(script, start, indent):
    """Returns the `case` labels with this indentation that follow `start` in a shell script."""
    text = Path(script).read_text().partition(start)[2]
    return " | ".join(re.findall(rf"^{indent}([\w-][\w| -]*)\)", text, re.M)).split(" | ")


def subcommands(command):
    return case_labels(f"scripts/{command}.sh", "\nrun_", "    ")


def is_placeholder(word):
    return re.fullmatch(r"\[.*|.*\.\.\.|[A-Z_]+", word) is not None


@functools.cache
def load(script):
    sys.path.insert(0, str(Path(script).parent))
    return runpy.run_path(script)["arguments"]


def parse(script, words, partial):
    """Runs a script's argument parser. Returns None for a valid but incomplete command."""
    sys.argv = [script, *words]
    output = io.StringIO()
    try:
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            return load(script)()
    except SystemExit as stop:
        message = output.getvalue().splitlines()[-1]
        invalid = re.search(r"invalid [^:]+: '([^']*)'", message)
        incomplete = partial and re.search("are required|expected one|needs the name", message)
        if stop.code and not incomplete and not (invalid and is_placeholder(invalid[1])):
            raise ValueError(message) from None
        return None


@functools.cache
def rust_names():
    """Returns the text of all Rust file paths and function and module names."""
    command = ["git", "grep", "--untracked", "-oE", r"(fn|mod) \w+", "--", "*.rs"]
    return subprocess.check_output(command, text=True)


def check(words, partial):
    match words:
        case [] | ["bench"]:
            pass
        case [command, *_] if is_placeholder(command):
            pass
        case [command, *_] if command not in case_labels("dev", "\ncase ", ""):
            raise ValueError(f"unknown command {command}")
        case ["cluster", *rest]:
            parse(CLUSTER, rest, partial)
        case ["bench", *rest] if rest[0].startswith("--"):
            for flag in rest:
                if flag.startswith("--") and flag != "--help" and f'add("{flag}"' not in Path(BENCH).read_text():
                    raise ValueError(f"unknown option {flag}")
        case ["bench", name, *_] if name not in subcommands("bench") and not is_placeholder(name):
            raise ValueError(f"unknown benchmark {name}")
        case ["test", name, *rest] if name in subcommands("test"):
            if f'"test-{name}"' in Path(CLUSTER).read_text():
                parse(CLUSTER, [f"test-{name}", *rest], partial)
        case ["test", *rest] if given := parse(RUNNER, rest, partial):
            for part in "::".join(given.names).split("::"):
                if not is_placeholder(part) and part.removeprefix("viaduct_") not in rust_names():
                    raise ValueError(f"no test matches {part}")


for place, arguments, is_partial in json.loads(sys.argv[1]):
    try:
        check(arguments, is_partial)
    except ValueError as error:
        print(f"{place}: ./dev {' '.join(arguments)}: {error}")
