#!/usr/bin/env bash
# Succeeds with CAP_NET_ADMIN and CAP_SYS_ADMIN in the initial user namespace, as eBPF requires.
# tests/common/needs.rs makes the same check.
wanted=$((1 << 12 | 1 << 21))
effective=0x$(sed -n 's/^CapEff:\s*//p' /proc/self/status)
(((effective & wanted) == wanted)) && { [ ! -e /proc/self/uid_map ] || grep -qw 4294967295 /proc/self/uid_map; }
