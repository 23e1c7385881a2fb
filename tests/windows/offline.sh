#!/bin/bash
# offline.sh COMMAND...: runs it with no network but loopback, and ends all that it has started.
# Wine's server opens the sockets of all its programs, so it must not outlive this network, nor
# serve two of them at a time. Windows's Python needs a pipe or a console as its output.
exec flock "$WINE_DIR" unshare --net --pid --kill-child --mount-proc \
    bash -o pipefail -c 'ip link set lo up && "$@" </dev/null 2>&1 | cat' offline "$@"
