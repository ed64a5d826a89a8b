#!/bin/sh
# Runs a memif application in a pod, and restarts it when it exits or loses its connection.
#
#     memif-restart.sh COMMAND [ARGUMENT...]

# Prints the listening socket's inode, which changes when the agent restarts.
listener() { grep -o ' 01  *[0-9]* @viaduct/memif$' /proc/net/unix; }
# This device exists while a client is connected.
is_connected() { grep -q 'viaduct-memif:' /proc/net/dev; }

pid=
trap '[ -z "$pid" ] || kill "$pid"; wait; exit' INT TERM
while :; do
    until socket=$(listener); do sleep 0.2; done
    "$@" &
    pid=$!
    # The application has a minute to connect.
    tries=300
    while [ $((tries -= 1)) -gt 0 ] && [ -e "/proc/$pid" ] && ! is_connected &&
        [ "$(listener)" = "$socket" ]; do sleep 0.2; done
    while is_connected; do sleep 0.2; done
    kill -KILL "$pid" 2>/dev/null
    wait "$pid"
    pid=
done
