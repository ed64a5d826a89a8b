"""The project as it was at a git revision, built beside what is here."""

import subprocess

import viaduct
from machines import Failure

# The releases that have a Helm chart, oldest first.
CHARTS = ("3883fc4f", "382db6d2", "301a4f9d")


def git(*arguments):
    """What git says of this project."""
    done = subprocess.run(["git", *arguments], cwd=viaduct.ROOT, text=True, capture_output=True, check=False)
    if done.returncode != 0:
        raise Failure(f"git {' '.join(map(str, arguments))}: {done.stderr.strip()}")
    return done.stdout.strip()


def version(revision):
    """Builds a revision, and returns it. `./dev test mixed` shares the build."""
    commit = git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}")
    name = revision if commit.startswith(revision) else commit[:8]
    if subprocess.run([viaduct.ROOT / "dev", "build-commit", name], check=False).returncode != 0:
        raise Failure(f"{revision} was not built")
    files = viaduct.ROOT / "target" / f"released-{name}"
    return viaduct.Version(files, files / "target/debug", "earlier")
