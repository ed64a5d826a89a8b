#!/usr/bin/env bash
# Cargo starts every binary through this script. Without privileges, test binaries go to libtest.sh.
here=$(dirname "$0")
if [[ $1 == */deps/* && ! " ${*:2} " =~ \ (--list|--bench|--format|--help|-h)[\ =] ]] &&
    ! "$here/privileged.sh" && grep -qF RUST_TEST_THREADS "$1"; then
    exec "$here/libtest.sh" "$@"
fi
exec "$@"
