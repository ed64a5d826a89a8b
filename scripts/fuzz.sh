# shellcheck shell=bash
# Runs the fuzz targets. Sourced by ./dev.

# Runs libFuzzer on the named targets, or on all, two at a time.
fuzz() { # SECONDS|keep|seed TARGET...
    if [ "$1" = seed ]; then
        cargo_test -p viaduct-fuzz --tests -- --ignored seeds
        return
    fi
    local targets=("${@:2}") target crate optimised=()
    [ ${#targets[@]} -gt 0 ] || mapfile -t targets < <(ls tests/fuzz/corpus)
    for target in "${targets[@]}"; do
        [[ $target =~ ^[a-z-]+$ && -d tests/fuzz/corpus/$target ]] ||
            die "unknown fuzz target '$target'; choose from: $(cd tests/fuzz/corpus && echo *)"
    done
    for crate in encap fib ir router; do
        optimised+=(--config "profile.dev.package.viaduct-$crate.opt-level=1")
    done
    # The wrapper instruments only our own crates, and Cargo keeps them apart from the plain ones.
    # --workspace and --examples select the features that the tests have, so their dependencies are reused.
    RUSTC_WORKSPACE_WRAPPER=$PWD/tests/fuzz/instrument.sh cargo build --workspace --locked --examples \
        --bin viaduct-fuzz --features viaduct-fuzz/libfuzzer "${optimised[@]}"
    export -f fuzz_target
    printf '%s\n' "${targets[@]}" | xargs -P 2 -n 1 bash -c 'fuzz_target "$@"' - "$1" || die "fuzzing failed"
}

# Fuzzes one target, or adds the inputs that it has found to its corpus.
fuzz_target() { # SECONDS|keep TARGET
    local binary=target/debug/viaduct-fuzz found=target/fuzz/found/$2 bad=target/fuzz/bad/$2 log=target/fuzz/$2.log longest
    case $2 in
    forward | neighbour | proxy) longest=512 ;;
    opened | sealed | sources) longest=1500 ;;
    *) longest=8192 ;;
    esac
    mkdir -p "$found" "$bad"
    export VIADUCT_FUZZ_TARGET=$2
    if [ "$1" = keep ]; then
        $binary -merge=1 -artifact_prefix="$bad/" "tests/fuzz/corpus/$2" "$found"
    elif $binary -max_total_time="$1" -max_len=$longest -timeout=30 -print_final_stats=1 \
        -artifact_prefix="$bad/" "$found" "tests/fuzz/corpus/$2" 2>"$log"; then
        echo "fuzzed $2 for $1 seconds: $(sed -n 's/^stat::number_of_executed_units: *//p' "$log") inputs, no failures"
    else
        tail -n 100 "$log"
        echo "the failing input is in $bad; to reproduce, run: VIADUCT_FUZZ_TARGET=$2 $binary FILE" >&2
        return 1
    fi
}
