# shellcheck shell=bash
# Installs the packages and tools that a command needs. Sourced by ./dev.

# Debian packages, by purpose. Each command installs only the groups that it needs.
build_packages=(clang llvm gcc g++ make cmake m4 pkg-config libc6-dev libelf-dev zlib1g-dev libbpf-dev)
[ "$(uname -m)" = x86_64 ] && build_packages+=(libc6-dev-i386)
demo_packages=(curl iproute2 iputils-ping jq nftables openssl socat)
test_packages=("${demo_packages[@]}" procps bind9-dnsutils iputils-tracepath iputils-arping traceroute ndisc6 tcpdump tshark iperf3
    iptables conntrack bpftool ethtool python3 valgrind containernetworking-plugins openvswitch-switch wireguard-go
    bird2 frr gobgpd haproxy prometheus nfdump chromium fonts-dejavu-core tmux bsdutils groff-base
    systemd dpkg-dev)
# Additional packages for a local Kubernetes cluster.
cluster_packages=(buildah containerd runc containernetworking-plugins debootstrap)
# Packages for emulated machines.
vm_packages=(cpio jq kmod xz-utils)
declare -A emulators=([amd64]=qemu-system-x86 [arm64]=qemu-system-arm)
# Programs that Debian 12 lacks, with their conda-forge packages.
declare -A tool_packages=([helm]=kubernetes-helm=4.2.0 [cargo-deny]=cargo-deny=0.19.0)

minimum_rust() {
    sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml
}

need_rust() {
    command -v cargo >/dev/null || die "cargo is not in PATH: install a stable Rust toolchain with rustup"
    local want have
    want=$(minimum_rust)
    have=$(rustc --version | cut -d' ' -f2)
    [ "$(printf '%s\n%s\n' "$want" "$have" | sort -V | head -n 1)" = "$want" ] ||
        die "rustc $have is older than the required $want: run 'rustup update stable'"
}

# Prepares this machine to build Viaduct and to run it.
prepare() { # EXTRA_PACKAGE...
    [ "$(id -u)" = 0 ] || die "run as root: network namespaces and XDP need it"
    command -v dpkg-query >/dev/null || die "setup supports only Debian; install the equivalents of these packages: ${build_packages[*]} $*"
    need_rust
    install "${build_packages[@]}" "$@"
    # The agent pins its links in a BPF filesystem; systemd mounts it, minimal images do not.
    [ "$(stat -f -c %T /sys/fs/bpf)" = bpf_fs ] || mount -t bpf bpf /sys/fs/bpf
}

# Prepares this machine for tests and benchmarks.
setup() { # EXTRA_PACKAGE...
    prepare "${test_packages[@]}" "$@"
}

install() {
    local missing=() package installed
    installed=" $(dpkg-query -W -f '${db:Status-Status}:${Package} ')"
    for package; do
        [[ $installed == *" installed:$package "* ]] || missing+=("$package")
    done
    if [ ${#missing[@]} -gt 0 ]; then
        echo "installing: ${missing[*]}"
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null </dev/null
    fi
}

# Installs conda-forge packages if micromamba is there, and puts their programs in PATH.
conda_packages() { # PROGRAM PACKAGE...
    local prefix=${XDG_CACHE_HOME:-$HOME/.cache}/viaduct-tools/${2/=/-}
    if [ ! -x "$prefix/bin/$1" ] && command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${@:2}" >&2
    fi
    PATH=$prefix/bin:$PATH
}

# Puts a program of tool_packages in PATH: the pinned version if possible, or else the user's own.
tool() { # PROGRAM
    conda_packages "$1" "${tool_packages[$1]}"
    command -v "$1" >/dev/null || die "$1 is not in PATH: install it, or install micromamba so that ./dev can fetch it"
}

# Installs or builds a program that tests/cluster/programs.py lists, and prints its path.
program() { # GROUP NAME
    (cd tests/cluster && python3 -c "import programs; print(programs.build({'$2': programs.$1['$2']})['$2'])") | tail -n 1
}
