#!/bin/sh
# Fails if an upgrade would restart a master that the cluster cannot spare. It runs before Helm or Argo CD changes anything,
# so the masters' ConfigMap is still the installed one, and is absent on a first install.
set -eu
installed=/etc/mooncake/installed

allow() {
    echo "$1"
    exit 0
}

is_ready() {
    printf 'GET /readyz HTTP/1.0\r\n\r\n' | timeout 5 openssl s_client -quiet -connect "$STATEFUL_SET-$1.$POD_DOMAIN:9003" 2>&1 |
        grep -q '^HTTP/1.. 200'
}

# A master joins the cluster after its pod is added, and leaves it before its pod is dropped.
count=$(find "$installed/" -maxdepth 1 -name '*.id' | head -n "$REPLICAS" | wc -l)
[ "$count" -ge 3 ] || allow "fewer than three masters are installed, so none can be spared anyway"
[ ! -e "$installed/$POD_KEY" ] || allow "this restarts no master"
[ "$RESTORE_EPOCH" = 0 ] || [ -e "$installed/restore-epoch-$RESTORE_EPOCH" ] || allow "this is a restore, which restarts all masters"

# A StatefulSet restarts its last pod first, and waits until each is ready again. So the way back from a bad image is open.
last=$((count - 1))
ready=0
for ordinal in $(seq 0 $((last - 1))); do
    if is_ready "$ordinal"; then ready=$((ready + 1)); else echo "$STATEFUL_SET-$ordinal is not ready"; fi
done
[ "$ready" -le $((count / 2)) ] || allow "the other masters are a quorum"
is_ready "$last" || allow "$STATEFUL_SET-$last restarts first, and is not ready anyway"

echo "The upgrade is refused, and nothing was changed: restarting $STATEFUL_SET-$last would cost the masters their quorum."
echo "Repair the master that is down, and upgrade again. To accept the outage, set master.forceRestart=true, and turn it off afterwards."
exit 1
