#!/usr/bin/env bash
# libtest.sh NAMES ARTIFACT...: runs the tests whose names contain one of NAMES, or all tests if NAMES
# is empty. An ARTIFACT is CRATE_DIRECTORY:TEST_BINARY. Tests run serially, because an emulated CPU
# is slow. A name that matches no test is an error.
set -uo pipefail
read -ra names <<<"$1"
listed=$(for artifact in "${@:2}"; do "${artifact#*:}" --list "${names[@]}"; done | sed -n 's/: test$//p')
previous=
for name in "${names[@]}"; do
    if [[ $name != -* && $previous != --skip && $listed != *"$name"* ]]; then
        echo "no test matches $name"
        exit 1
    fi
    previous=$name
done
log=$(mktemp) code=0
for artifact in "${@:2}"; do
    env -C "${artifact%%:*}" VIADUCT_TEST_BUILT=1 "$PWD/scripts/libtest.sh" "${artifact#*:}" --test-threads 1 "${names[@]}" | tee -a "$log" || code=1
done
awk '/^test result:/ { passed += $4; failed += $6; skipped += $8 }
     END { print passed + 0 " passed, " failed + 0 " failed, " skipped + 0 " skipped"; exit !passed }' "$log" && exit $code
