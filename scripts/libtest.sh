#!/usr/bin/env bash
# libtest.sh BINARY ARGUMENT...: runs a test binary, and reports the tests that skip themselves
# (tests/common/needs.rs) as ignored. libtest cannot do that, so each test gets its own process.
set -euo pipefail

run_one() { # BINARY FLAG... NAME
    local output code=0 verdict=FAILED first
    output=$(mktemp)
    "$@" >"$output" 2>&1 || code=$?
    first=$(grep -aEm1 '^SKIPPED: |panicked at' "$output")
    case $code:$(grep -a '^test result: ' "$output" | tail -n 1) in
    "0:test result: ok. 1 passed"*) verdict=ok ;;
    0:*" 1 ignored"*) verdict=$(grep -om1 ' \.\.\. ignored.*' "$output" | cut -c6-) ;;
    101:*) [[ $first != SKIPPED:* ]] || verdict="ignored, ${first#SKIPPED: }" ;;
    esac
    echo "test ${*: -1} ... $verdict"
    if [[ $verdict == FAILED || "$verdict $*" == ok*--show-output* ]]; then
        sed 's/^/    /' "$output"
    fi
    rm "$output"
    [ "$verdict" != FAILED ]
}
export -f run_one

flags=() jobs=${RUST_TEST_THREADS:-$(nproc)}
[[ ! " $* " =~ \ (--ignored|--include-ignored)\  ]] || flags+=("${BASH_REMATCH[1]}")
[[ ! " $* " =~ \ --(no-?capture|show-output)\  ]] || flags+=(--show-output)
[[ ! " $* " =~ \ --test-threads[\ =]([0-9]+) ]] || jobs=${BASH_REMATCH[1]}

"$@" --list | sed -n 's/: test$//p' | xargs -r -n 1 -P "$jobs" bash -c 'run_one "$@"' - "$1" "${flags[@]}" --exact | {
    passed=0 failed=0 ignored=0 result=ok
    while IFS= read -r line; do
        printf '%s\n' "$line"
        case $line in
        "test "*" ... ok") passed=$((passed + 1)) ;;
        "test "*" ... ignored"*) ignored=$((ignored + 1)) ;;
        "test "*) failed=$((failed + 1)) result=FAILED ;;
        esac
    done
    printf '\ntest result: %s. %d passed; %d failed; %d ignored\n\n' $result $passed $failed $ignored
}
