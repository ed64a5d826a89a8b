# shellcheck shell=bash
# Installs the packages and tools that a command needs. Sourced by ./dev.

# An ordinary user's PATH can lack these directories.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

# Programs and headers, by purpose. Each command looks only for those that it needs.
build_needs=(clang llc gcc g++ make m4 pkg-config stdio.h libelf.h zlib.h bpf/bpf_helpers.h)
[ "$(uname -m)" != x86_64 ] || build_needs+=(gnu/stubs-32.h)
demo_needs=(curl ip jq nft openssl ping socat)
# A test that lacks one of these skips itself: see tests/common/needs.rs.
test_needs=("${demo_needs[@]}" /usr/bin/python3 /usr/lib/cni/loopback /usr/lib/frr/bgpd arping bird bpftool chromium
    conntrack dig dpkg-shlibdeps ethtool git gobgpd groff haproxy iperf3 iptables ndisc6 nfcapd nfdump ovsdb-tool
    prometheus promtool script sysctl systemd-analyze tcpdump tmux tracepath traceroute tshark valgrind wireguard-go)
# Their packages in Debian and Ubuntu, where the name differs. Unavailable packages are left out.
declare -A packages_of=(
    [/usr/bin/python3]=python3 [/usr/lib/cni/loopback]=containernetworking-plugins [/usr/lib/frr/bgpd]=frr
    [arping]=iputils-arping [bird]=bird2 [bpf/bpf_helpers.h]=libbpf-dev [bpftool]="bpftool linux-tools-$(uname -r)"
    [chromium]="chromium fonts-dejavu-core" [dig]=bind9-dnsutils [dpkg-shlibdeps]=dpkg-dev
    [gnu/stubs-32.h]=libc6-dev-i386 [groff]=groff-base [ip]=iproute2 [libelf.h]=libelf-dev [llc]=llvm
    [nfcapd]=nfdump [nft]=nftables [ovsdb-tool]=openvswitch-switch [ping]=iputils-ping
    [promtool]="prometheus promtool" [script]=bsdutils [stdio.h]=libc6-dev [sysctl]=procps
    [systemd-analyze]=systemd [tracepath]=iputils-tracepath [zlib.h]=zlib1g-dev
)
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

# Succeeds for root, and for a user whom sudo accepts. After a refusal, it does not ask again.
can_be_root() {
    [ $EUID != 0 ] || return 0
    [ "${VIADUCT_SUDO:-}" != no ] && command -v sudo >/dev/null && sudo true && return
    export VIADUCT_SUDO=no
    return 1
}

# Replaces this shell with a command that runs as root, with this PATH and Viaduct's variables.
exec_as_root() { # COMMAND...
    [ $EUID != 0 ] || exec "$@"
    local name variables=()
    for name in PATH "${!VIADUCT_@}"; do
        variables+=("$name=${!name}")
    done
    exec sudo env "${variables[@]}" "$@"
}

as_root() (exec_as_root "$@")

can_be_privileged() {
    can_be_root && as_root scripts/privileged.sh
}

# Exits unless agents can run here, directly or through sudo.
need_privileges() {
    can_be_root || die "network namespaces and eBPF need root, and sudo is not available"
    can_be_privileged ||
        die "network namespaces and eBPF need CAP_SYS_ADMIN and CAP_NET_ADMIN outside a user namespace: use a VM or a privileged container"
    # The agent pins its links in a BPF filesystem; systemd mounts it, minimal images do not.
    [ "$(stat -f -c %T /sys/fs/bpf)" = bpf_fs ] || as_root mount -t bpf bpf /sys/fs/bpf ||
        die "cannot mount a BPF filesystem at /sys/fs/bpf"
}

# Prints the programs and headers that this machine lacks, one per line.
missing() { # NEED...
    local need
    for need; do
        case $need in
        *.h) gcc -E -include "$need" -x c /dev/null ;;
        clang) command -v "${CLANG:-clang}" ;;
        *) command -v "$need" ;;
        esac >/dev/null 2>&1 || echo "$need"
    done
}

apt_install() { # PACKAGE...
    if [ $# -gt 0 ] && command -v apt-get >/dev/null && can_be_root; then
        as_root scripts/apt.sh "$@" >&2
    fi
}

# Installs the missing programs and headers if it can. Names those that remain missing, and fails.
provide() { # NEED...
    local need packages=() code=0
    for need in $(missing "$@"); do
        mapfile -t -O ${#packages[@]} packages < <(tr ' ' '\n' <<<"${packages_of[$need]:-$need}")
    done
    [ ${#packages[@]} -gt 0 ] || return 0
    apt_install "${packages[@]}"
    for need in $(missing "$@"); do
        packages=("${packages_of[$need]:-$need}")
        echo "missing: $need (Debian package: ${packages[0]%% *})" >&2
        code=1
    done
    return $code
}

# Prepares this machine to build Viaduct.
need_build() { # EXTRA_NEED...
    need_rust
    provide "${build_needs[@]}" "$@" || die "install the missing programs and headers, and run this command again"
}

# Prepares this machine for the default tests.
setup_tests() {
    need_build python3
    if can_be_privileged; then
        need_privileges
        provide "${test_needs[@]}" || echo "the tests that need a missing program cannot run" >&2
    fi
}

# Provides what a skipped test needs. tests/runner.py calls this through ./dev setup.
setup_needs() { # root | PROGRAM...
    [ "$*" != root ] || { need_privileges && return; }
    local need known=()
    for need; do
        if [[ " ${test_needs[*]} " == *" $need "* ]]; then known+=("$need"); else echo "scripts/setup.sh does not list $need" >&2; fi
    done
    provide "${known[@]}" && [ ${#known[@]} = $# ]
}

# Prepares this machine for a command that runs as root throughout.
prepare() { # EXTRA_PACKAGE...
    [ $EUID = 0 ] || die "run this command as root"
    need_privileges
    need_build
    install "$@"
}

# Prepares this machine for the named suites and the benchmarks.
setup() { # EXTRA_PACKAGE...
    prepare "$@"
    setup_tests
}

uninstalled() { # PACKAGE...
    local package installed
    installed=" $(dpkg-query -W -f '${db:Status-Status}:${Package} ')"
    for package; do
        [[ $installed == *" installed:$package "* ]] || echo "$package"
    done
}

# Installs the Debian packages of a named suite, a benchmark or a release.
install() { # PACKAGE...
    local packages
    if ! command -v apt-get >/dev/null; then
        [ $# = 0 ] || echo "assuming the equivalents of these Debian packages: $*" >&2
        return
    fi
    mapfile -t packages < <(uninstalled "$@")
    apt_install "${packages[@]}"
    mapfile -t packages < <(uninstalled "$@")
    [ ${#packages[@]} = 0 ] || die "cannot install: ${packages[*]}"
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
