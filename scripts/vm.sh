# shellcheck shell=bash
# Runs tests in QEMU, on other kernels and architectures. Sourced by ./dev.

# Builds tests, and runs them in an emulated machine. tests/vm/run.sh explains the first three arguments.
emulated_tests() { # ARCHITECTURE RELEASE PACKAGES BINARY_PATTERN TEST_NAMES CARGO_ARGUMENT...
    local built artifacts
    install "${emulators[$1]}" "${vm_packages[@]}"
    build_for "$1"
    built=$(cargo test --no-run --workspace --locked --message-format json-render-diagnostics "${@:6}")
    mapfile -t artifacts < <(jq -r --arg pattern "$4" '
        select(.profile.test and .executable and (.target.name | test($pattern)))
        | "\(.manifest_path | rtrimstr("/Cargo.toml")):\(.executable)"' <<<"$built")
    tests/vm/run.sh "$1" "$2" "$3" tests/vm/libtest.sh "$5" "${artifacts[@]}"
}

old_kernel() { # RELEASE TEST_NAME...
    local usual="fast_path_bypasses_workers restart_replaces_programs foreign_filters_keep removed_filters_are"
    local names=${*:2}
    emulated_tests amd64 "${1:-bookworm}" "" '^e2e$' "${names:-$usual}" --test e2e
}

kernel_wireguard() { # TEST_NAME...
    local names=${*:-encryption::kernel:: cleanup_removes_all fragments_from_a_pod}
    # With two emulated CPUs, the guest can panic (int3) when it patches a static key under traffic.
    export VIADUCT_VM_CPUS=${VIADUCT_VM_CPUS:-1}
    emulated_tests amd64 trixie "" '^e2e$' "--include-ignored --nocapture $names" --test e2e
}

netfilter() { # RELEASE TEST_NAME...
    local names=${*:2}
    install ipvsadm
    # One CPU, as in kernel_wireguard.
    export VIADUCT_VM_CPUS=${VIADUCT_VM_CPUS:-1}
    emulated_tests amd64 "${1:-trixie}" "" '^e2e$' "--ignored ${names:-ipvs_and_flowtables::}" --test e2e
}

zero_copy() { # TEST_NAME...
    VIADUCT_VM_NICS=1 emulated_tests amd64 trixie-backports "" '^e2e$' "--include-ignored ${*:-zero_copy:: a_bond_stays}" --test e2e
}

arm64_tests() { # [unit|e2e [TEST_NAME...]]
    local packages=(libelf1t64 bpftool ca-certificates conntrack curl ethtool iproute2 iputils-ping jq mount nftables
        openssl procps python3 socat tcpdump)
    local guest=(arm64 trixie "${packages[*]}")
    local names=${*:2}
    case ${1:-} in
    unit) emulated_tests "${guest[@]}" '^viaduct' "$names" --lib --bins ;;
    e2e) emulated_tests "${guest[@]}" '^e2e$' "${names:-pods_reach_pods_with_one_worker fast_path_bypasses_workers}" --test e2e ;;
    "")
        arm64_tests unit
        arm64_tests e2e
        ;;
    *) die "usage: ./dev test arm64 [unit|e2e [NAME...]]" ;;
    esac
}
