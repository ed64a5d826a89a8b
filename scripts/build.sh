# shellcheck shell=bash
# Builds binaries, images and releases. Sourced by ./dev.

# Makes cargo build for a Debian architecture. A cross build goes to target/ARCHITECTURE.
build_for() { # ARCHITECTURE
    [[ $1 =~ ^(amd64|arm64)$ ]] || die "unknown architecture '$1'; choose amd64 or arm64"
    [ "$1" != "$(dpkg --print-architecture)" ] || return 0
    local cpu triplet target libraries=$PWD/target/$1/libraries
    install dpkg-dev
    cpu=$(dpkg-architecture -a "$1" -q DEB_HOST_GNU_CPU 2>/dev/null)
    triplet=$cpu-linux-gnu target=$cpu-unknown-linux-gnu
    install "gcc-12-${triplet/_/-}" "libc6-dev-$1-cross"
    if [ ! -d "$(rustc --print target-libdir --target "$target")" ]; then
        command -v micromamba >/dev/null || die "Rust cannot build for $1: run 'rustup target add $target'"
        conda_packages rustc "rust-std-$target=$(minimum_rust)" "rust=$(minimum_rust)"
    fi
    deploy/release/sysroot.sh "$1" "$libraries" libelf-dev zlib1g-dev
    # The C library must be the cross compiler's own, so the linker gets only these two.
    cp --update "$libraries/lib/$triplet"/lib{elf,z}.so "$libraries"
    export CARGO_BUILD_TARGET=$target CARGO_TARGET_DIR=$PWD/target/$1
    export "CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_GNU_LINKER=$triplet-gcc-12"
    export "CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_GNU_RUSTFLAGS=-L$libraries"
    export TARGET_CC=$triplet-gcc-12 LD=$triplet-ld OBJCOPY=$triplet-objcopy
    # bindgen and the eBPF programs need the target's headers.
    export BINDGEN_EXTRA_CLANG_ARGS=-I/usr/$triplet/include CCC_OVERRIDE_OPTIONS="# +-I/usr/$triplet/include"
}

# Builds the debug binaries.
debug() {
    # --examples builds nothing, but selects the features that the tests have: ./dev test reuses this build.
    cargo build --workspace --locked --examples --bin viaduct --bin viaduct-cni --bin viaduct-ingress
}

# Builds the release binaries.
release() { # [CARGO_TARGET_OPTION...]
    cargo build --locked --release -p viaduct -p viaduct-cni -p viaduct-ingress "${@:---bins}"
}

# Builds the three programs of a release into target/binaries/ARCHITECTURE.
release_binaries() ( # ARCHITECTURE
    build_for "$1"
    release --bin viaduct --bin viaduct-ingress
    plugin
    local built=${CARGO_TARGET_DIR:-target}
    mkdir -p "target/binaries/$1"
    cp --remove-destination "$built/${CARGO_BUILD_TARGET:-.}"/release/viaduct{,-ingress} "$built/viaduct-cni" "target/binaries/$1"
)

# Links the CNI plugin statically, so that it runs on any host. Passing --target keeps the flags
# away from build scripts and from the regular build.
plugin() {
    local target=${CARGO_BUILD_TARGET:-$(rustc --print host-tuple)} built=${CARGO_TARGET_DIR:-target}
    cargo build --locked --release -p viaduct-cni --bin viaduct-cni --target "$target" \
        --config "target.$target.rustflags=[\"-Ctarget-feature=+crt-static\", \"-Cstrip=symbols\"]"
    cp "$built/$target/release/viaduct-cni" "$built/viaduct-cni"
    ls -l "$built/viaduct-cni"
}

image() { # [ARCHITECTURE]
    local architecture=${1:-$(dpkg --print-architecture)} archive=target/viaduct-image${1:+-$1}.tar sysroot=
    prepare buildah dpkg-dev iptables nftables ca-certificates
    release_binaries "$architecture"
    if [ "$architecture" != "$(dpkg --print-architecture)" ]; then
        sysroot=target/$architecture/image-root
        # A cached copy would miss security updates.
        rm -rf "$sysroot"
        deploy/release/sysroot.sh "$architecture" "$sysroot"
    fi
    deploy/image/build.sh "target/binaries/$architecture"/viaduct{,-cni} "$archive" \
        "localhost/viaduct:$(sed -n 's/^ *newTag: //p' deploy/kustomization.yaml)" "$architecture" "$sysroot"
    ls -l "$archive"
}

# Builds a release, and pushes it to a registry.
publish() { # REGISTRY ARCHITECTURE=BINARIES...
    [ $# -gt 0 ] || die "usage: ./dev release REGISTRY [amd64=DIRECTORY] [arm64=DIRECTORY]"
    local architecture output=${VIADUCT_DIST:-target/dist}
    prepare buildah dpkg-dev ca-certificates jq qemu-user binutils-{x86-64,aarch64}-linux-gnu
    tool helm
    deploy/release/build.sh "$1" --check "${@:2}"
    for architecture in amd64 arm64; do
        if [[ " $*" != *" $architecture="* ]]; then
            release_binaries $architecture
            set -- "$@" "$architecture=target/binaries/$architecture"
        fi
    done
    [ -n "${VIADUCT_DIST:-}" ] || rm -rf "$output"
    deploy/release/build.sh "$1" "$output" "${@:2}"
}

# Builds a release into target/released-COMMIT/target.
build_released() { # COMMIT CARGO_ARGUMENT...
    local source=target/released-$1
    if [ ! -d "$source" ]; then
        mkdir -p "$source.new"
        git archive "$1" | tar --extract --directory "$source.new"
        mv "$source.new" "$source"
    fi
    env -C "$source" CARGO_TARGET_DIR=target cargo build --locked "${@:2}"
}

# Builds a release's debug binaries for the upgrade tests. Unoptimised dependencies build faster.
debug_released() { # COMMIT
    build_released "$1" -p viaduct -p viaduct-cni -p viaduct-ingress --bins \
        --config 'profile.dev.package."*".opt-level=0' --config profile.dev.debug=false
}
