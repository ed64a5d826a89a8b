# shellcheck shell=bash
# Runs the linters. Sourced by ./dev.

# Runs ruff on all Python files that release 6af81c4 does not have, and mypy on those outside tests.
lint_python() {
    local released files sources tools=target/lint-tools
    released=$(git ls-tree -r --name-only 6af81c4) || die "this clone lacks commit 6af81c4: git fetch --unshallow"
    mapfile -t files < <(git ls-files --cached --others --exclude-standard '*.py' | grep -vxFf <(echo "$released"))
    mapfile -t sources < <(printf '%s\n' "${files[@]}" | grep -vE '(^|/)tests/|^$')
    [ -x $tools/bin/pip ] || python3 -m venv $tools
    $tools/bin/pip install --quiet --disable-pip-version-check ruff==0.17.8 mypy==2.5.0
    if [ ${#files[@]} -gt 0 ]; then
        $tools/bin/ruff check --no-cache --line-length 120 --select E,F,W,I,B,UP,SIM "${files[@]}"
    fi
    if [ ${#sources[@]} -gt 0 ]; then
        $tools/bin/mypy --strict --follow-imports=silent --cache-dir target/mypy "${sources[@]}"
    fi
}

# Checks the dependencies against deny.toml, and for advisories if their database is on this machine.
dependencies() {
    tool cargo-deny
    cargo deny --locked check licenses sources bans
    if command -v cargo-audit >/dev/null && [ -d "${CARGO_HOME:-$HOME/.cargo}/advisory-db" ]; then
        cargo audit --no-fetch
    else
        echo "advisories: not checked (needs cargo-audit and a local copy of its database)"
    fi
}

# Runs every linter, and stops at the first that fails.
lint() {
    need_build git python3 shellcheck
    python3 -c "import ensurepip" 2>/dev/null || install python3-venv
    cargo fmt --all --check
    cargo clippy --workspace --all-targets --locked -- -D warnings
    mapfile -t scripts < <(git ls-files dev .ci '*.sh' ':!scripts' deploy/debian/{postinst,prerm,postrm})
    # The sourced files in scripts/ share variables, so they are checked as parts of ./dev.
    shellcheck --external-sources --check-sourced "${scripts[@]}" scripts/{apt,cargo-runner,libtest,privileged}.sh
    lint_python
    dependencies
}
