#!/usr/bin/env bash
# Tests deploy/quickstart.sh with real masters and clients: what it does, and that nothing outlives it. Uses the
# binaries of the workspace, which it builds first, or those in MOONCAKE_BIN.
# Its last line is as the test runner's, which test.sh counts.
# Usage: scripts/test-quickstart.sh [TEST...]
set -euo pipefail
repo=$(cd "$(dirname "$0")/.." && pwd)
cd "$repo"
. scripts/env.sh
quickstart=$repo/deploy/quickstart.sh
mooncakectl=${MOONCAKE_BIN:-$CARGO_TARGET_DIR/debug}/mooncakectl
if [ -z "${QUICKSTART_TEST_NAMESPACE:-}" ]; then
    [ -n "${MOONCAKE_BIN:-}" ] || scripts/build.sh
    # In a network of its own, in which no port is taken and none of the cluster's is one that the kernel gives to
    # whoever dials: on the machine's own loopback, a client that dials a master that is down can get its port.
    namespace=(unshare --net)
    [ "$(id -u)" = 0 ] || namespace=(unshare --map-root-user --net)
    if "${namespace[@]}" true 2>/dev/null; then
        QUICKSTART_TEST_NAMESPACE=own exec "${namespace[@]}" "$repo/scripts/test-quickstart.sh" "$@"
    fi
    echo "test-quickstart: no network namespaces here: on the machine's own loopback" >&2
else
    python3 - <<'PY'
import fcntl, socket, struct
with socket.socket() as s:
    # SIOCSIFFLAGS: up.
    fcntl.ioctl(s, 0x8914, struct.pack("16sh14x", b"lo", 1))
PY
    echo "40000 49999" >/proc/sys/net/ipv4/ip_local_port_range
fi

# A space in every path. Also how processes are recognised as this test's own.
tmp=$(mktemp -d "/tmp/quickstart test.XXXXXX")
dir=$tmp/da\ ta
passed=0 failed=0 selected=$*
# How long a cluster may take to come up, to end, and to be gone after SIGKILL: generous, a pass never takes it.
UP_S=300 END_S=60 GONE_S=60

# ---- helpers -------------------------------------------------------------------------------------------

# Processes that have this test's folder in their arguments, or the mark that `launch` gives to everything that
# quickstart starts.
leftovers() {
    local process args
    # The patterns are on standard input, so that grep does not find itself.
    {
        grep -lsFf - /proc/[0-9]*/cmdline <<<"$tmp" || true
        grep -lsFf - /proc/[0-9]*/environ <<<"QUICKSTART_TEST=$tmp" || true
    } | cut -d/ -f3 | sort -u | while read -r process; do
        { mapfile -d '' -t args <"/proc/$process/cmdline"; } 2>/dev/null || continue
        echo "$process ${args[*]:-}"
    done
}

none_left() { [ -z "$(leftovers)" ]; }

# poll SECONDS COMMAND...: until it succeeds.
poll() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 0.05
    done
}

ended() {
    local stat
    { read -r stat <"/proc/$1/stat"; } 2>/dev/null || return 0
    stat=${stat##*) }
    [[ $stat = [ZX]* ]]
}

# launch LOG ARG...: starts quickstart as a terminal would, with SIGINT not ignored; sets $pid.
launch() {
    local log=$1
    shift
    # Before anybody reads it: the new process may not have come that far.
    : >"$log"
    env --default-signal=INT,QUIT,HUP,TERM QUICKSTART_TEST="$tmp" "$quickstart" "$@" >"$log" 2>&1 &
    pid=$!
}

# expect_end PID CODE: it ends in time, with that code.
expect_end() {
    local code=0
    poll $END_S ended "$1" || { echo "still running after $END_S s" >&2; return 1; }
    wait "$1" || code=$?
    [ "$code" = "$2" ] || { echo "exit code $code, expected $2" >&2; return 1; }
}

says() { grep -qF -- "$2" "$1" || { echo "$1 does not say '$2'" >&2; return 1; }; }

# until_says PID LOG TEXT: the running script prints it.
until_says() {
    local deadline=$((SECONDS + UP_S))
    until grep -qF -- "$3" "$2"; do
        ! ended "$1" || { echo "ended before it said '$3'" >&2; return 1; }
        [ $SECONDS -lt $deadline ] || { echo "does not say '$3' within $UP_S s" >&2; return 1; }
        sleep 0.05
    done
}

nothing_left() {
    none_left || { echo "still running:"; leftovers; return 1; } >&2
}

clean_up() {
    local left
    left=$(leftovers | cut -d' ' -f1)
    [ -z "$left" ] || kill -KILL $left 2>/dev/null || true
    rm -rf "$tmp"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# check NAME FUNCTION: one test, in a shell of its own; errors end it.
check() {
    local ok=ok before=$SECONDS code=0
    [[ -z $selected || " $selected " = *" $1 "* ]] || return 0
    # Not as a condition: that would switch `set -e` off inside.
    set +e
    (
        set -e
        trap - EXIT
        "$2"
    ) >"$tmp/check.log" 2>&1
    code=$?
    set -e
    if [ $code = 0 ]; then
        passed=$((passed + 1))
    else
        ok=FAILED failed=$((failed + 1))
    fi
    echo "test $1 ... $ok ($((SECONDS - before)) s)"
    if [ $code != 0 ]; then
        tail -n 60 "$tmp/check.log" "$tmp"/*.out 2>/dev/null || true
        # The next test starts from nothing.
        local left
        left=$(leftovers | cut -d' ' -f1)
        [ -z "$left" ] || kill -KILL $left 2>/dev/null || true
        poll $GONE_S none_left || true
    fi
}

# cluster_tool COMMAND ...: what a test does with cluster.json.
cluster_tool() {
    python3 - "$dir/cluster.json" "$@" <<'PY'
import json, os, signal, subprocess, sys, time, urllib.request
path, command, *rest = sys.argv[1:]
with open(path) as f:
    cluster = json.load(f)
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

def get(url):
    with opener.open(url, timeout=60) as answer:
        return answer.read()

def node_status(node):
    for endpoint in cluster["endpoints"]:
        try:
            nodes = json.loads(get(endpoint + "/api/v1/nodes"))["nodes"]
            return [n["status"] for n in nodes if n["node_id"] == node][0]
        except (OSError, IndexError):
            pass
    return None

def ready(process):
    try:
        get("http://%s/readyz" % process["addresses"]["http"])
    except OSError:
        return False
    return process["role"] == "master" or node_status(process["id"]) == "up"

def poll(what, condition, seconds=300):
    until = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > until:
            sys.exit(f"not within {seconds} s: {what}")
        time.sleep(0.05)

def processes(role):
    return [p for p in cluster["processes"] if p["role"] == role]

if command == "endpoints":
    print("\n".join(cluster["endpoints"]))
elif command == "verify":
    # What it says of each process is what the kernel says.
    assert [p["role"] for p in cluster["processes"]] == ["master"] * 3 + ["client"] * 3, cluster
    for p in cluster["processes"]:
        proc = "/proc/%d/" % p["pid"]
        with open(proc + "cmdline", "rb") as f:
            assert f.read().decode().split("\0")[:-1] == p["argv"], p
        with open(proc + "environ", "rb") as f:
            pairs = [e.split("=", 1) for e in f.read().decode().split("\0") if e]
        # Nodes also get the user's logins, which are not recorded.
        logins = ("AWS_", "AZURE_", "DOCKER_CONFIG", "GOOGLE_", "HF_", "HOME", "PATH", "XDG_CACHE_HOME")
        recorded = {k: v for k, v in pairs if k in p["env"] or p["role"] == "master" or not k.startswith(logins)}
        assert recorded == p["env"], (sorted(recorded), sorted(p["env"]))
        assert os.path.isdir(p["data_dir"]) and os.path.isfile(p["log"]), p
        assert ready(p), p
        # The filter reaches both programs: what they tell of a start is of level INFO.
        with open(p["log"]) as f:
            assert (" INFO " in f.read()) != bool(rest), p["log"]
        assert p["env"].get("RUST_LOG") == (rest[0] if rest else None), p["env"]
elif command == "restart":
    # Killed, noticed, and started again by hand from what the file says.
    victim = processes(rest[0])[1]
    os.kill(victim["pid"], signal.SIGKILL)
    poll("the death is noticed", lambda: not ready(victim))
    with open(victim["log"], "ab") as log:
        again = subprocess.Popen(victim["argv"], env=victim["env"], stdin=subprocess.DEVNULL,
                                 stdout=log, stderr=log, start_new_session=True)
    poll("ready again", lambda: ready(victim))
    assert again.poll() is None, "it ended"
    print(again.pid)
else:
    sys.exit("what is " + command + "?")
PY
}

# same_files A B: the same regular files, byte for byte.
same_files() {
    python3 - "$@" <<'PY'
import os, sys
def files(root):
    found = {}
    for at, _, names in os.walk(root):
        for name in names:
            with open(os.path.join(at, name), "rb") as f:
                found[os.path.relpath(os.path.join(at, name), root)] = f.read()
    return found
a, b = map(files, sys.argv[1:])
assert a, "no files"
assert a == b, [k for k in a.keys() | b.keys() if a.get(k) != b.get(k)]
PY
}

disk_bytes() { du -sb --total "$dir/offset-$1"/client-* | tail -n 1 | cut -f1; }

model=$tmp/a\ model
mkdir -p "$model/sub/folder" "$model/empty folder"
head -c 15000000 /dev/urandom >"$model/model.safetensors"
head -c 5000001 /dev/urandom >"$model/sub/folder/vocab.bin"
echo '{}' >"$model/.config.json"
: >"$model/empty"
: >"$tmp/forever"
unset RUST_LOG HF_TOKEN HF_TOKEN_PATH
offset=6100
other=$((offset + 7))

# ---- tests ---------------------------------------------------------------------------------------------

bad_usage() {
    local code=0
    (cd "$model" && "$quickstart" .) >"$tmp/1.out" 2>&1 || code=$?
    [ $code = 2 ]
    says "$tmp/1.out" "lies inside MODEL_DIR"
    [ ! -e "$model/.mooncake" ]
    for args in --dir --no-such "--port-offset x" "--port-offset 10001" "$tmp/nowhere" "--failover --no-demo"; do
        code=0
        "$quickstart" $args >"$tmp/1.out" 2>&1 || code=$?
        [ $code = 2 ]
    done
    says "$tmp/1.out" "--failover needs the transfer that --no-demo skips"
}

# A `cargo` that has a child of its own and never ends.
interrupted_build() {
    local bin=$tmp/bin quickstart=$tmp/checkout/deploy/quickstart.sh signal
    mkdir -p "$bin" "$tmp/checkout"
    # A copy without the set-up, which takes time and may need the network or the real cargo.
    cp --parents deploy/quickstart.sh scripts/{env,build}.sh "$tmp/checkout"
    ln -s /bin/true "$tmp/checkout/scripts/setup.sh"
    ln -s /bin/true "$tmp/checkout/scripts/rocksdb.sh"
    printf '#!/bin/bash\ntail -f "%s/forever" &\necho started\nwait\n' "$tmp" >"$bin/cargo"
    chmod +x "$bin/cargo"
    building() { [ "$(leftovers | grep -cE 'bin/cargo build|tail -f')" -ge 2 ]; }
    for signal in INT:130 TERM:143 HUP:129 KILL:137; do
        MOONCAKE_BIN='' PATH=$bin:$PATH launch "$tmp/2.out" --dir "$dir" --port-offset "$offset"
        poll $UP_S building
        if [ $signal = INT:130 ]; then
            # Its ports are not taken yet.
            local code=0
            "$quickstart" --dir "$dir" --port-offset "$offset" >"$tmp/3.out" 2>&1 || code=$?
            [ $code = 1 ]
            says "$tmp/3.out" "ports are taken or will be"
            says "$tmp/3.out" --port-offset
            says "$tmp/3.out" --dir
        fi
        kill "-${signal%:*}" $pid
        expect_end $pid "${signal#*:}"
        poll $GONE_S none_left || nothing_left
    done
}

# With a proxy in the environment that nobody can reach: loopback needs none.
demonstration() {
    local paths path before
    http_proxy=http://127.0.0.1:1 ALL_PROXY=http://127.0.0.1:1 timeout $UP_S "$quickstart" --dir "$dir" \
        --port-offset "$offset" "$model" >"$tmp/1.out" 2>&1
    nothing_left
    mapfile -t paths < <(sed -n 's/^quickstart: \(\/.*\) equals .*/\1/p' "$tmp/1.out")
    [ ${#paths[@]} = 3 ]
    for path in "${paths[@]}"; do
        [[ $path = "$dir"/* ]]
        same_files "$model" "$path"
    done
    # Again, the model being there: no more space is taken; and Ctrl-C is the normal end.
    mkdir "$model/.git"
    echo skipped >"$model/.git/HEAD"
    before=$(disk_bytes "$offset")
    launch "$tmp/2.out" --keep --dir "$dir" --port-offset "$offset" "$model"
    until_says $pid "$tmp/2.out" "running until Ctrl-C"
    [ "$(grep -c ' equals ' "$tmp/2.out")" = 3 ]
    [ "$(disk_bytes "$offset")" -lt $((before + (1 << 20))) ]
    kill -INT $pid
    expect_end $pid 0
    nothing_left
}

# start_hub BYTES: serves hf://org/name from static files. Sets $files, $server and HF_ENDPOINT.
start_hub() {
    local hub=$tmp/hub port=$((9003 + other)) commit api
    commit=$(printf '%040d' 1)
    api=$hub/api/models/org/name files=$hub/org/name/resolve/$commit
    mkdir -p "$api/revision" "$api/tree" "$files"
    head -c "$1" /dev/urandom >"$files/model.safetensors"
    printf '{"sha": "%s"}' "$commit" >"$api/revision/main"
    printf '[{"type": "file", "path": "model.safetensors", "size": %s, "oid": "%s", "lfs": {"oid": "%s"}}]' \
        "$1" "$commit" "$(sha256sum <"$files/model.safetensors" | cut -d' ' -f1)" >"$api/tree/$commit"
    python3 -m http.server --bind 127.0.0.1 --directory "$hub" "$port" &
    server=$!
    poll "$UP_S" curl -sf --noproxy '*' -o /dev/null "http://127.0.0.1:$port/"
    export HF_ENDPOINT=http://127.0.0.1:$port
}

from_the_hub() {
    start_hub 100000
    HF_TOKEN=planted-token timeout "$UP_S" "$quickstart" --dir "$dir" \
        --port-offset "$offset" hf://org/name >"$tmp/1.out" 2>&1
    kill "$server"
    [ "$(grep -c ' equals ' "$tmp/1.out")" = 2 ]
    same_files "$files" "$(sed -n 's/^quickstart: \(\/.*\) holds .*/\1/p' "$tmp/1.out")"
    if grep -rl planted-token "$dir" "$tmp/1.out"; then return 1; fi
    poll "$GONE_S" none_left || nothing_left
}

by_hand() {
    local ctl code=0 job stranger restarted endpoint
    # A model of its own, allowed by a path relative to another folder than the script's.
    mkdir -p "$tmp/else where/models/m"
    head -c 3000000 /dev/urandom >"$tmp/else where/models/m/weights.bin"
    pushd "$tmp/else where" >/dev/null
    launch "$tmp/1.out" --no-demo --allow-source ./models --allow-source http://127.0.0.1:1/models --dir "../da ta" --port-offset "$offset"
    popd >/dev/null
    until_says $pid "$tmp/1.out" "running until Ctrl-C"
    cluster_tool verify
    ctl=("$mooncakectl")
    for endpoint in $(cluster_tool endpoints); do ctl+=(--endpoint "$endpoint"); done
    job=by-hand
    timeout $UP_S "${ctl[@]}" distribute "$tmp/else where/models/m" --job-id $job --all --watch
    timeout $UP_S "${ctl[@]}" jobs get $job -o json | python3 -c 'import json, sys
job = json.load(sys.stdin)
assert job["status"] == "completed", job
print("\n".join(p["local_path"] for p in job["placements"]))' >"$tmp/paths"
    [ "$(wc -l <"$tmp/paths")" = 3 ]
    while IFS= read -r path; do same_files "$tmp/else where/models/m" "$path"; done <"$tmp/paths"

    restarted=$(cluster_tool restart client)
    restarted+=" $(cluster_tool restart master)"

    "$quickstart" --dir "$dir" --port-offset "$offset" >"$tmp/2.out" 2>&1 || code=$?
    [ $code = 1 ]
    says "$tmp/2.out" "ports are taken on 127.0.0.1"
    says "$tmp/2.out" --port-offset
    says "$tmp/2.out" --dir

    # Somebody else's process that looks into a data folder is not stopped.
    tail -f --pid=$BASHPID -- "$tmp/forever" --data-dir "$dir/offset-$offset/master-1" >/dev/null 2>&1 &
    stranger=$!
    kill -TERM $pid
    expect_end $pid 0
    for process in $restarted; do ended "$process"; done
    if ended $stranger; then
        echo "a stranger's process was stopped" >&2
        return 1
    fi
    kill -KILL $stranger
    poll $GONE_S none_left || nothing_left
}

# The same folder, other ports: another cluster, which forms; and a killed script takes all with it.
killed() {
    rm -rf "$dir/logs"
    RUST_LOG=warn launch "$tmp/1.out" --no-demo --dir "$dir" --port-offset "$other"
    until_says $pid "$tmp/1.out" "running until Ctrl-C"
    cluster_tool verify warn
    kill -KILL $pid
    poll $GONE_S none_left || nothing_left
}

# `mooncakectl dev` without the script: its output, its errors, and SIGKILL.
dev() {
    rejected() {
        local code=0
        "${@:2}" >"$tmp/2.out" 2>&1 || code=$?
        [ $code = 2 ]
        says "$tmp/2.out" "$1"
    }
    cp "$mooncakectl" "$tmp/mooncakectl"
    rejected "cannot find mooncake_master" env PATH=/nonexistent "$tmp/mooncakectl" dev --dir "$dir"
    rejected "cannot create" "$mooncakectl" dev --dir "$tmp/forever" --port-offset "$offset"
    rejected "ftp://" "$mooncakectl" dev --dir "$dir" --port-offset "$offset" --allow-source ftp://127.0.0.1/
    nothing_left

    quickstart=$mooncakectl launch "$tmp/1.out" dev --dir "$dir" --port-offset "$offset"
    until_says $pid "$tmp/1.out" "http://127.0.0.1:$((9003 + offset))/ui"
    rejected "another local cluster uses" "$mooncakectl" dev --dir "$dir" --port-offset "$other"
    cluster_tool verify
    kill -KILL $pid
    poll $GONE_S none_left || nothing_left
}

# With the smallest model that the help allows. SIGKILL also ends the two processes that the script restarted.
failover() {
    local run=$dir/failover-1 path process
    start_hub $((10 << 20))
    HF_TOKEN=planted-token launch "$tmp/1.out" --failover --keep --dir "$dir" --port-offset "$offset" hf://org/name
    until_says $pid "$tmp/1.out" "running until Ctrl-C"
    kill "$server"
    [[ $(<"$tmp/1.out") =~ master\ (.),\ a\ follower.*leader,\ master\ (.).*master\ (.)\ took\ over.*for\ [0-9]+\ ms ]]
    [[ ${BASH_REMATCH[2]} != "${BASH_REMATCH[1]}" && ${BASH_REMATCH[2]} != "${BASH_REMATCH[3]}" ]]
    says "$tmp/1.out" "master ${BASH_REMATCH[2]} exited (signal: 9"
    [ "$(grep -c ' equals ' "$tmp/1.out")" = 3 ]
    for path in "$run/offset-$offset"/client-*/local/name/*/*; do same_files "$files" "$path"; done
    "$mooncakectl" --endpoint "http://127.0.0.1:$((9003 + offset))" cluster status --min-tolerance 1
    grep -oP '"pid": \K\d+' "$run/cluster.json" | while read -r process; do kill -0 "$process"; done
    if grep -rl planted-token "$run" "$tmp/1.out"; then return 1; fi

    # A second run finds the ports taken, and leaves the running cluster's data alone.
    process=$pid
    launch "$tmp/2.out" --failover --dir "$dir" --port-offset "$offset"
    expect_end $pid 1
    if grep '{"error"' "$tmp/2.out"; then return 1; fi
    [ -e "$run/request.json" ]
    kill -KILL "$process"
    poll $GONE_S none_left || nothing_left
}

# One block arrives whole, so no kill can hit its transfer. Earlier runs are removed, but not the user's folders.
failover_missed() {
    mkdir -p "$tmp/tiny" "$dir/failover-7"
    echo weights >"$tmp/tiny/weights.bin"
    http_proxy=http://127.0.0.1:1 launch "$tmp/1.out" --failover --dir "$dir" --port-offset "$offset" "$tmp/tiny"
    expect_end $pid 1
    says "$tmp/1.out" "the kill missed the transfer"
    [ "$(cd "$dir" && echo failover-*)" = "failover-7 failover-8" ]
    nothing_left
}

# A node would repair its copy, so a wrapper around `cmp` changes the original just before the last comparison.
failover_copy_differs() {
    local dir=$dir/\"it\'s\"
    mkdir -p "$tmp/wrapper" "$tmp/changing"
    head -c 10M /dev/zero >"$tmp/changing/weights.bin"
    cat >"$tmp/wrapper/cmp" <<SCRIPT
#!/bin/bash
[[ \$3 != */client-$((25003 + offset))/* ]] || printf x 1<>"\$2"
exec $(command -v cmp) "\$@"
SCRIPT
    chmod +x "$tmp/wrapper/cmp"
    PATH=$tmp/wrapper:$PATH launch "$tmp/1.out" --failover --dir "$dir" --port-offset "$offset" "$tmp/changing"
    expect_end $pid 1
    [ "$(grep -c ' equals ' "$tmp/1.out")" = 2 ]
    says "$tmp/1.out" "differs from $tmp/changing"
    nothing_left
}

check bad_usage bad_usage
check interrupted_build interrupted_build
check demonstration demonstration
check from_the_hub from_the_hub
check restarted_by_hand by_hand
check killed killed
check dev dev
check failover failover
check failover_missed failover_missed
check failover_copy_differs failover_copy_differs

result=ok
[[ $failed = 0 && $passed != 0 ]] || result=FAILED
echo "test result: $result. $passed passed; $failed failed; 0 ignored"
[ $result = ok ]
