#!/usr/bin/env bash
# Runs a three-node cluster in network namespaces and checks each feature that it shows.
#
#   --keep  leave the cluster running after a successful run
#   --stop  remove a cluster that was left running
#
# VIADUCT_BIN, VIADUCT_CNI_BIN  the programs (default: the debug builds in target/)
# VIADUCT_DEMO_PREFIX           starts the names of namespaces and directories (default: viaduct-)
# VIADUCT_DEMO_PARENT           holds the run directory (default: /run) and the map (target/)
set -Eeuo pipefail
shopt -s inherit_errexit
cd "$(dirname "$(readlink -f "$0")")/.."
export LC_ALL=C

# shellcheck source=tests/demo/cluster.sh
source tests/demo/cluster.sh
# shellcheck source=tests/demo/steps.sh
source tests/demo/steps.sh

keep=0
case "$*" in
"") ;;
--keep) keep=1 ;;
--stop)
    remove_cluster
    echo "The demo cluster is removed."
    exit
    ;;
*)
    echo "usage: demo.sh [--keep|--stop]" >&2
    exit 2
    ;;
esac

for program in "$viaduct" "$plugin" curl ip jq nft openssl ping socat; do
    command -v "$program" >/dev/null || fail "$program is missing; ./dev demo builds or installs it"
done
[ ! -e "$run" ] || fail "a demo cluster exists already; ./dev demo --stop removes it"

# Prints the logs after a failure. Removes the cluster unless a successful run is to keep it.
finish() {
    local status=$?
    trap '' HUP INT PIPE TERM
    if ((status > 0 && status < 128)); then
        find "$run" -name '*.log' -size +0 -exec tail -v -n 4 {} + >&2 || true
        grep -s '"error":"' "$run/ingress.out" | tail -n 4 >&2 || true
        echo "demo: FAILED in step $step_count; the reason precedes the logs above" >&2 || true
    fi
    if ((status != 0 || !keep)); then remove_cluster; fi
    exit "$status"
}

mkdir -m 700 "$run"
trap finish EXIT
trap 'exit 130' HUP INT PIPE TERM
trap 'echo "demo: ${BASH_SOURCE[0]}:$LINENO: command failed: $BASH_COMMAND" >&2' ERR

show_cluster
show_gossip
show_pings
show_workers
show_services
show_policy
show_crash
show_encryption
show_summary

if ((keep)); then
    cat <<END
The cluster keeps running until ./dev demo --stop. Try (also: interfaces, routes, services, top):
  $viaduct status --directory $run --node demo-a
  ip netns exec $name-a-client ping $(pod_ip b-web)
END
fi
