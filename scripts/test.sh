# shellcheck shell=bash
# Runs the test suites. Sourced by ./dev.

# Runs `cargo test`, which alone would pass if no test matched.
cargo_test() { # CARGO_ARGUMENT... -- TEST_ARGUMENT...
    local listed
    listed=$(cargo test --locked "$@" --list) || return
    [[ $listed == *": test"* ]] || die "no test matches: cargo test $*"
    cargo test --locked "$@"
}

mixed() {
    local commit=301a4f9d
    [ -n "${VIADUCT_RELEASED:-}" ] || debug_released $commit
    VIADUCT_RELEASED=${VIADUCT_RELEASED:-$PWD/target/released-$commit/target/debug/viaduct} tests/runner.py --ignored \
        compat::release_upgrade datapath::flow_table services::fast_node_ports af_xdp::annotation lifecycle memif::commands
}

# Installs encap-attack in a virtual environment under target/, and runs the tests that use it.
attack() {
    python3 -m venv target/encap-attack ||
        die "python3 -m venv failed: install your distribution's package for it (Debian: python3-venv)"
    # scapy is pinned because later versions reject the way encap-attack sniffs for replies.
    target/encap-attack/bin/pip install --quiet encap-attack==1.0.1 scapy==2.6.1
    ENCAP_ATTACK=$PWD/target/encap-attack/bin/encap-attack \
        cargo_test --workspace --test e2e -- --ignored --nocapture antispoof::
}

# Runs the named suite. Any other arguments go to tests/runner.py.
run_tests() {
    case "${1:-}" in
    chart)
        prepare iproute2 python3
        tool helm
        exec python3 tests/cluster test-chart
        ;;
    cluster)
        setup "${cluster_packages[@]}"
        tool helm
        code=0
        python3 tests/cluster test-chart || code=1
        python3 tests/cluster test-cluster "${@:2}" || code=1
        # These tests reuse the binaries that were built for the cluster.
        cargo_test --workspace --test api -- --ignored || code=1
        tests/runner.py --ignored ingress::api_server || code=1
        exit $code
        ;;
    churn | conformance | helm-upgrade | kubectl | migration | nodes | perimeter | policy-suites | upgrade)
        setup "${cluster_packages[@]}"
        [[ " $* " != *" "@(helm-upgrade|perimeter|--af-xdp|--memif)" "* ]] || tool helm
        [[ " $* " != *" --memif "* ]] || install dpdk-dev
        exec python3 tests/cluster "test-$1" "${@:2}"
        ;;
    kind | k3s)
        setup "${cluster_packages[@]}"
        [ "$1" != kind ] || install podman netavark aardvark-dns
        tool helm
        exec python3 -B tests/platforms "$@"
        ;;
    all | arm64 | cargo-install | cgroup-v2 | dns | dpdk | kernel-wireguard | mixed | netfilter) setup ;;
    old-kernel | package | release | runtimes | verifiers | zero-copy) setup ;;
    "") setup_tests ;;
    *)
        # The runner installs the programs that the selected tests turn out to need.
        need_build python3
        if scripts/privileged.sh; then need_privileges; fi
        ;;
    esac
    case "${1:-}" in
    old-kernel) old_kernel "${@:2}" ;;
    verifiers) emulated_tests amd64 "${2:-bookworm}" "" '^viaduct_router$' the_verifier_accepts --lib ;;
    kernel-wireguard) kernel_wireguard "${@:2}" ;;
    netfilter) netfilter "${@:2}" ;;
    zero-copy) zero_copy "${@:2}" ;;
    mixed) mixed ;;
    arm64) arm64_tests "${@:2}" ;;
    cgroup-v2)
        install "${emulators[amd64]}" "${vm_packages[@]}" buildah busybox-static yq
        [ -n "${VIADUCT_BINARIES:-}" ] || debug
        kubelet=$(program RUNNING kubelet)
        exec tests/vm/cgroup_v2.sh "${VIADUCT_BINARIES:-target/debug}" "$kubelet"
        ;;
    dpdk)
        install dpdk-dev
        [ -n "${VIADUCT_BINARIES:-}" ] || debug
        VIADUCT_BINARIES=${VIADUCT_BINARIES:-target/debug} exec python3 -B tests/dpdk.py
        ;;
    package) exec tests/runner.py --ignored package installed::debian_package_runs_two_nodes ;;
    cargo-install) exec tests/runner.py --ignored installed::cargo_install_runs_two_nodes ;;
    release)
        tool helm
        exec tests/release.sh "${@:2}"
        ;;
    dns)
        COREDNS=$(program RUNNING coredns)
        export COREDNS
        cargo_test --workspace --test coredns -- --ignored --nocapture
        ;;
    runtimes)
        install podman containerd runc busybox-static
        CRICTL=$(program RUNTIMES crictl)
        CNITOOL=$(program RUNTIMES cnitool)
        export CRICTL CNITOOL
        exec tests/runner.py --ignored --jobs 1 runtimes
        ;;
    *) exec tests/runner.py "$@" ;;
    esac
}
