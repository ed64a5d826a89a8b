# shellcheck shell=bash
# Runs the benchmarks. Sourced by ./dev.

# Makes a release build for the benchmarks, unless VIADUCT_BINARIES names other binaries.
bench_binaries() {
    [ -n "${VIADUCT_BINARIES:-}" ] || cargo build --locked --workspace --bins --examples --release
}

# Runs cargo's benchmarks or tests on a release build, or in a smoke run on the tests' build.
# Selecting a package would change the dependencies' features, and compile them again.
cargo_bench() { # bench|test ARGUMENT...
    case $1${VIADUCT_BENCH_SMOKE:+-smoke} in
    bench) VIADUCT_TEST_FULL=1 cargo bench --locked --profile release --workspace "${@:2}" ;;
    test) VIADUCT_TEST_FULL=1 cargo_test --profile release --workspace "${@:2}" ;;
    bench-smoke) cargo test --locked --workspace "${@:2}" ;;
    test-smoke) cargo_test --workspace "${@:2}" ;;
    esac
}

script_bench() { # SCRIPT ARGUMENT...
    bench_binaries
    python3 -B "$@"
}

# Runs the ignored tests of an end-to-end module, which are measurements.
measure() { # MODULE
    cargo_bench test --test e2e -- --ignored --nocapture --test-threads=1 "$1::"
}

# Compares the datapath with that of a release, on this kernel or on an emulated Debian one.
bench_released() { # [DEBIAN_RELEASE] OPTION...
    local guest=() commit=${VIADUCT_BASELINE:-301a4f9d}
    if [[ ${1:--} != -* ]]; then
        install "${emulators[amd64]}" "${vm_packages[@]}"
        guest=(tests/vm/run.sh amd64 "$1" "" env "VIADUCT_BINARIES=${VIADUCT_BINARIES:-}")
        shift
    fi
    build_released "$commit" --release -p viaduct -p viaduct-cni --bins --config profile.release.debug=false
    bench_binaries
    "${guest[@]}" python3 -B benches/datapath --baseline "target/released-$commit/target/release" "$@"
}

# Runs benches/compare. Its part "sockets" is an alias for the pod rows of ./dev bench.
compare() {
    local parts=frames options=() pods=(--rows 'pod-|xsk-')
    while [ $# -gt 0 ]; do
        [[ $1 != --*=* ]] || set -- "${1%%=*}" "${1#*=}" "${@:2}"
        case $1 in
        --parts) parts=${2:-} ;;
        --measures) parts+=,sockets ;;
        --repeats | --seconds | --output) pods+=("${1/repeats/rounds}" "${2:-}") ;;&
        *) options+=("$1") && shift && continue ;;
        esac
        shift 2 || die "$1 needs a value"
    done
    [[ ,$parts =~ ^(,frames|,sockets)+$ ]] || die "--parts takes frames and sockets"
    bench_binaries
    local binaries=${VIADUCT_BINARIES:-target/release}
    [[ " ${options[*]} " == *" --viaduct "* ]] || options+=(--viaduct "$binaries/viaduct")
    [[ $parts != *frames* ]] || "$binaries/viaduct-compare" "${options[@]}"
    [[ $parts != *sockets* ]] || python3 -B benches/datapath "${pods[@]}"
}

# Counts the instructions of the workers' pipeline, the ingress and the encryption workers.
counts() { # [pipeline|ingress|encryption] ARGUMENT...
    case ${1:-} in
    "") counts pipeline && script_bench benches/counts/threads.py ;;
    ingress* | encryption*) script_bench benches/counts/threads.py "$@" ;;
    pipeline) shift ;&
    *) cargo bench --locked -p viaduct-benches --bench counts -- "$@" ;;
    esac
}

# Runs the named benchmark, or benches/datapath by default.
run_bench() {
    setup nginx-light wrk nghttp2-client
    # `./dev test all` checks that each benchmark works, with the debug build and the smallest sizes.
    if [ -n "${VIADUCT_BENCH_SMOKE:-}" ]; then
        cargo build --workspace --locked --bins --examples
        export VIADUCT_BINARIES=$PWD/target/debug GOSSIP_SIZES="3 20"
    fi
    case "${1:-}" in
    -h | --help) python3 -B benches/datapath --help ;;
    "" | -*) script_bench benches/datapath "$@" ;;
    sustained) script_bench benches/datapath --sustained --output target/bench/sustained "${@:2}" ;;
    memif)
        install openvswitch-switch-dpdk dpdk-dev
        script_bench benches/datapath --memif --rounds 5 --output target/bench/memif "${@:2}"
        ;;
    egress) script_bench benches/datapath/egress_ips.py "${@:2}" ;;
    released) bench_released "${@:2}" ;;
    compare) compare "${@:2}" ;;
    pipeline) cargo_bench bench --bench pipeline --bench handoff ;;
    ebpf) cargo_bench bench --bench ebpf ;;
    publication) cargo_bench bench --bench "$1" ;;
    counts) counts "${@:2}" ;;
    failover) measure failover ;;
    update) cargo_bench bench --bench update ;;
    burst) measure burst ;;
    cluster)
        setup "${cluster_packages[@]}"
        VIADUCT_RELEASE=1 python3 tests/cluster bench-scale "${@:2}"
        ;;
    services)
        setup "${cluster_packages[@]}"
        VIADUCT_RELEASE=1 python3 tests/cluster bench-services "${@:2}"
        ;;
    ingress)
        [ -n "${VIADUCT_BINARIES:-}" ] || release
        benches/ingress.py "${@:2}"
        ;;
    bfd | bgp | domains | endpoints | idle | map | sizes) script_bench "benches/scale/$1.py" "${@:2}" ;;
    objects) measure large_cluster ;;
    policies) script_bench benches/datapath --rows '^policy|rules' "${@:2}" ;;
    af-xdp) script_bench benches/datapath --rows '^(xsk-|workers-|ovs-(..cap|tcp|connections|udp)$)' "${@:2}" ;;
    bandwidth) measure bandwidth_limits ;;
    cni) measure cni_latency ;;
    cold) measure cold ;;
    gossip)
        cargo_bench test --test gossip -- --ignored --nocapture --test-threads=1
        benches/plot.py target/bench/gossip.json "Convergence time and idle traffic, with 1% packet loss" \
            target/bench/gossip.svg nodes "half, ms" "p99, ms" "all, ms" "idle bytes/s per node"
        echo "wrote target/bench/gossip.svg"
        ;;
    *) die "unknown benchmark '$1'; choose from: sustained, released, compare, af-xdp, memif, pipeline, ebpf, counts, failover, gossip, publication, update, burst, cluster, objects, services, endpoints, sizes, idle, ingress, policies, egress, domains, map, bgp, bfd, bandwidth, cni, cold" ;;
    esac
}
