#!/usr/bin/env bash
# apt.sh PACKAGE...: installs those of the packages that this distribution has. Their daemons start
# neither at once nor at the next boot.
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive LC_ALL=C
policy=/usr/sbin/policy-rc.d

enabled_units() {
    find /etc/systemd/system/{multi-user,sockets,timers}.target.wants -type l -printf '%f\n' 2>/dev/null | sort || true
}

restore() {
    [ -z "$own_policy" ] || rm -f $policy
    [ -n "$had_systemd" ] || return 0
    local options=(--quiet)
    [ ! -d /run/systemd/system ] || options+=(--now)
    comm -13 <(echo "$enabled") <(enabled_units) | xargs -r systemctl disable "${options[@]}"
}

apt_install() {
    apt-get install -y -qq --no-install-recommends --no-remove -o DPkg::Lock::Timeout=300 "$@" >/dev/null </dev/null
}

# One unreachable repository leaves the others usable.
apt-get update -qq || true
mapfile -t available < <(apt-cache policy "$@" |
    awk '/^[^ ]/ { sub(/:$/, ""); name = $0 } /Candidate: [^(]/ { print name }' | grep -xFf <(printf '%s\n' "$@") | sort -u)
[ ${#available[@]} -gt 0 ] || exit 0

enabled=$(enabled_units) had_systemd=$(command -v systemctl || true) own_policy=
trap restore EXIT
if [ ! -e $policy ]; then
    own_policy=1
    printf '#!/bin/sh\n# Temporary, from Viaduct: no package starts its daemon.\nexit 101\n' >$policy
    chmod 755 $policy
fi
echo "installing: ${available[*]}"
apt_install "${available[@]}" || for package in "${available[@]}"; do
    apt_install "$package" || echo "cannot install $package" >&2
done
