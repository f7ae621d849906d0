#!/usr/bin/env bash
# Builds Mooncake distribution, starts three masters and three clients on this machine, distributes a model
# to all three clients and checks the copies.
# shellcheck disable=SC2016 # scripts for `bash -c` are in single quotes
set -euo pipefail

usage() {
    cat <<'USAGE'
Usage: deploy/quickstart.sh [options] [MODEL_DIR | hf://ORG/NAME[@REVISION]]

Builds the programs, starts three masters (HTTP 127.0.0.1:9003, :9013, :9023) and three clients (node ids
127.0.0.1:25001, :25002, :25003), distributes the model to the clients with a live progress display,
checks the staged folders, prints where they are and stops everything. Without a model it makes a
sample model of 256 MiB. The clients may always read from Hugging Face (hf://).
With MOONCAKE_BIN=DIR it uses the programs in DIR instead of building them.

Options:
  --failover             kill the leading master during the transfer: see below
  --keep                 leave the cluster up until Ctrl-C or SIGTERM
  --no-demo              start the cluster without distributing anything (implies --keep)
  --allow-source PREFIX  let the clients read sources below this folder or URL prefix; repeatable
  --dir DIR              data, logs and cluster.json (default: ./.mooncake)
  --port-offset N        add N (0 to 10000) to every port; each offset is a cluster with data of its own
  -h, --help             this text

DIR/cluster.json names, for each process, its role, id, pid, addresses, data folder, and the exact
arguments and environment with which it can be started again by hand. The nodes also use your own logins
and cloud variables, which are not written to DIR. Processes that you started again by hand are stopped
with the others.

Running it again with the same DIR starts the same cluster: a model that is staged already is not copied again.
Copies stay in DIR; remove the folder to be rid of them.

--failover posts the RFC's create request to a follower, kills the leader with SIGKILL while bytes are moving,
shows how long writes paused, restarts that master and compares every copy. It fails if the kill missed the
transfer, so the model should have 10 MiB or more. An hf:// model is downloaded first, with one format of its
weights. The first node gets a rate limit, which stays with --keep. Each run uses a new DIR/failover-N in place
of DIR, and removes those of earlier runs that have ended.

Exit codes:
  0    all copies are staged and equal; or, with --keep and --no-demo, ended by Ctrl-C, SIGTERM or SIGHUP
  1    something failed; the message says what
  2    bad usage
  129, 130, 143   ended by SIGHUP, Ctrl-C, SIGTERM before it was done
USAGE
}

die() {
    echo "quickstart: $*" >&2
    exit 1
}

bad_usage() {
    echo "quickstart: $* (see --help)" >&2
    exit 2
}

keep=0 demo=1 failover=0 dir=./.mooncake offset=0 model=
allow=()
while [ $# -gt 0 ]; do
    case "$1" in
    --failover) failover=1 ;;
    --keep) keep=1 ;;
    --no-demo) demo=0 keep=1 ;;
    --allow-source | --dir | --port-offset)
        [ -n "${2:-}" ] || bad_usage "$1 needs a value"
        case "$1" in
        --allow-source)
            # Below, the working directory is another one.
            case "$2" in
            *://*) allow+=("$2") ;;
            *) allow+=("$(realpath -ms -- "$2")") ;;
            esac
            ;;
        --dir) dir=$2 ;;
        --port-offset) offset=$2 ;;
        esac
        shift
        ;;
    -h | --help) usage; exit 0 ;;
    -*) bad_usage "unknown option $1" ;;
    *)
        [ -z "$model" ] || bad_usage "one model, not two"
        model=$1
        ;;
    esac
    shift
done
[[ $offset =~ ^[0-9]{1,5}$ && $((10#$offset)) -le 10000 ]] || bad_usage "--port-offset takes 0 to 10000"
offset=$((10#$offset))
[[ $failover = 0 || $demo = 1 ]] || bad_usage "--failover needs the transfer that --no-demo skips: use --keep to leave the cluster up"
dir=$(realpath -m -- "$dir")
if [[ -n $model && $model != hf://* ]]; then
    [ -d "$model" ] || bad_usage "'$model' is neither a folder nor hf://ORG/NAME"
    model=$(realpath -- "$model")
    # The copies would become part of the model, and its files change while they are read.
    [[ "$dir/" != "${model%/}/"* ]] || bad_usage "the data folder $dir lies inside MODEL_DIR $model: give --dir a folder outside of it"
fi
bin=${MOONCAKE_BIN:+$(realpath -ms -- "$MOONCAKE_BIN")}
cd "$(dirname "$0")/.."

# Covers the build. Once the cluster is up, `mooncakectl dev` holds the directory and the ports.
mkdir -p "$dir"
exec 9>"$dir/quickstart.lock"
flock -n 9 || die "another quickstart uses $dir, its ports are taken or will be: stop it, or use --port-offset N and --dir DIR"
# A stale cluster.json would name the wrong processes during the build.
flock -n "$dir/dev.lock" rm -f "$dir/cluster.json" || true

# ---- processes: none outlives this script ---------------------------------------------------------------

cluster='' waited='' serving=0

# Runs a command in a process group of its own, away from the terminal's signals: this shell alone decides
# when it ends. TERM ends the whole group; the kernel sends it if this shell is killed with SIGKILL. The
# comparison is for the case that this happened before `setpriv` asked for it.
guard='trap "kill -KILL 0" TERM; [ "$PPID" = "$0" ] || exit 1; "$@" & wait $!'

# Runs a long command such that a signal to this shell is handled at once, not when the command is done.
watched() {
    local code=0
    setsid setpriv --pdeathsig TERM bash -c "$guard" $$ "$@" 9>&- &
    waited=$!
    wait "$waited" || code=$?
    waited=
    return $code
}

# exec_tied SIGNAL COMMAND...: replaces a subshell with a command that gets the signal when this shell exits.
exec_tied() { exec setsid setpriv --pdeathsig "$1" bash -c '[ "$PPID" = "$0" ] && exec "$@"' $$ "${@:2}" 9>&-; }

# Whether the process is a child of this shell and alive: a recorded pid may be a stranger's by now.
is_child() {
    local stat
    { read -r stat <"/proc/$1/stat"; } 2>/dev/null || return 1
    stat=${stat##*) }
    [[ $stat = [!ZX]" $$ "* ]]
}

signal_children() {
    local pid
    for pid in $waited $cluster; do
        ! is_child "$pid" || kill -TERM "$pid" 2>/dev/null || true
    done
}

stop_all() {
    local pid
    # A second signal makes `mooncakectl dev` kill its processes.
    trap signal_children INT TERM HUP
    signal_children
    for pid in $waited $cluster; do
        while is_child "$pid"; do sleep 0.1 || true; done
    done
}
# A cluster that was to run until a signal ends well with it.
ended_by() { [ $serving = 1 ] && exit 0 || exit "$1"; }
trap stop_all EXIT
trap 'ended_by 129' HUP
trap 'ended_by 130' INT
trap 'ended_by 143' TERM

# ---- build and start -----------------------------------------------------------------------------------

if [ -z "$bin" ]; then
    # In the foreground: sudo may ask for a password.
    scripts/setup.sh --no-rocksdb 9>&-
    watched scripts/rocksdb.sh || die "cannot install RocksDB, see above"
    . scripts/env.sh
    watched scripts/build.sh || die "the build failed, see above"
    bin=$(realpath -s -- "$CARGO_TARGET_DIR/debug")
fi

if [ $failover = 1 ]; then
    . deploy/quickstart-failover.sh
    use_fresh_directory
    [[ $model != hf://* ]] || allow+=("$dir/original")
fi

data=$dir/offset-$offset sample=$dir/sample-model
http_ports=($((9003 + offset)) $((9013 + offset)) $((9023 + offset)))
nodes=("127.0.0.1:$((25001 + offset))" "127.0.0.1:$((25002 + offset))" "127.0.0.1:$((25003 + offset))")
[[ $model = hf://* ]] || allow+=("${model:-$sample}")

echo "quickstart: waiting for three masters and three nodes"
# It prints its endpoint when the cluster is ready.
exec 8< <(exec_tied TERM "$bin/mooncakectl" dev --dir "$dir" --port-offset "$offset" "${allow[@]/#/--allow-source=}")
cluster=$!
line=
until [[ $line = *Endpoint:* ]]; do read -r -u 8 line || die "the cluster did not start, see above"; done
exec 9>&-
echo "quickstart: the cluster is up; API at http://127.0.0.1:${http_ports[0]}, processes in $dir/cluster.json"
echo "quickstart: web page at http://127.0.0.1:${http_ports[0]}/ui"

# ---- the demonstration ---------------------------------------------------------------------------------

# The same bytes every time: the same model, which nobody has to copy twice.
sample_model='
set -eu
rm -rf "$1" "$1.partial"
mkdir -p "$1.partial/tokenizer/vocab"
cd "$1.partial"
numbers() { seq "${1}00000000" "${1}99999999" 2>/dev/null | head -c $(($2 << 20)); }
for n in 1 2 3; do
    numbers $n 80 >"model-0000$n-of-00003.safetensors"
done
numbers 4 16 >tokenizer/vocab/merges.bin
echo "{\"model_type\": \"sample\"}" >config.json
echo "{\"version\": 1}" >tokenizer/tokenizer.json
echo "*.safetensors binary" >.gitattributes
: >tokenizer/empty
mv "$1.partial" "$1"'

# The files only: a model has no empty folders, and mooncakectl skips metadata.
compare='
set -euo pipefail
list() { (cd -- "$1" && find -L . \( -name .git -o -path "*/.cache/huggingface" \) -prune -o -type f -print0 | LC_ALL=C sort -z); }
diff --text <(list "$1" | tr "\0" "\n") <(list "$2" | tr "\0" "\n") >&2
list "$1" | while IFS= read -r -d "" file; do cmp -- "$1/$file" "$2/$file" >&2; done'

# Prints the staged folders of the job status on standard input, with quotes and backslashes unescaped.
staged_paths() { sed -n 's/.*"local_path": *"\(.*\)",\{0,1\}$/\1/p' | sed 's/\\\(["\\]\)/\1/g'; }

if [ $demo = 1 ]; then
    if [ -z "$model" ] && [ ! -d "$sample" ]; then
        echo "quickstart: making a sample model of 256 MiB in $sample"
        watched bash -c "$sample_model" - "$sample" || die "cannot make the sample model, see above"
    fi
    source_dir=${model:-$sample}
    ctl=("$bin/mooncakectl")
    for port in "${http_ports[@]}"; do
        ctl+=(--endpoint "http://127.0.0.1:$port")
    done
    echo "quickstart: distributing $source_dir to three nodes"
    job=quickstart-$(date +%s)-$$
    if [ $failover = 1 ]; then
        distribute_with_failover
    else
        # Without --revision: it is made from the content, which may be another one next time.
        watched "${ctl[@]}" distribute "$source_dir" --job-id "$job" --all --seed "${nodes[0]}" --watch ||
            die "the distribution failed (see above); logs are in $dir/logs"
    fi
    watched "${ctl[@]}" jobs get "$job" -o json >"$data/job.json" || die "cannot read job $job (see above)"
    paths=$(staged_paths <"$data/job.json")
    [ "$(printf '%s\n' "$paths" | grep -c .)" = 3 ] || die "expected three staged folders, got: ${paths:-none}"
    while IFS= read -r path; do
        if [[ $source_dir = hf://* ]]; then
            # The seed has checked the hub's checksums; compare the other copies with this one.
            echo "quickstart: $path holds $source_dir"
            source_dir=$path
            continue
        fi
        watched bash -c "$compare" - "$source_dir" "$path" || die "$path differs from $source_dir"
        echo "quickstart: $path equals $source_dir"
    done <<<"$paths"
    [ $failover = 0 ] || echo "quickstart: failover passed; $(du -sm "$dir" 2>/dev/null | cut -f1) MiB stay in $dir until the next --failover"
fi

if [ $keep = 1 ]; then
    serving=1
    echo "quickstart: running until Ctrl-C or SIGTERM; try: $bin/mooncakectl --endpoint http://127.0.0.1:${http_ports[0]} nodes"
    wait "$cluster" || die "the cluster stopped unexpectedly"
else
    echo "quickstart: done; stopping the cluster (--keep leaves it up)"
fi
