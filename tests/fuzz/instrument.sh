#!/usr/bin/env bash
# A rustc wrapper that adds libFuzzer's coverage counters to Viaduct's crates, but not to their build
# scripts. Cargo does not notice a change to this file: run `cargo clean` after one.
if [[ ${CARGO_CRATE_NAME:-} == viaduct* ]]; then
    sancov=-Cllvm-args=-sanitizer-coverage
    exec "$@" -Cdebuginfo=0 -Cpasses=sancov-module \
        $sancov-level=4 $sancov-inline-8bit-counters $sancov-pc-table $sancov-trace-compares
fi
exec "$@"
