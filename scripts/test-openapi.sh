#!/usr/bin/env bash
# Sends requests generated from /openapi.json to a real master and node, using schemathesis. Fails on a 5xx, on a
# response that violates the schema, and on a route that ignores its token.
# Before that, clients/test.sh tests generated clients.
# Usage: scripts/test-openapi.sh [DIR] [SCHEMATHESIS_OPTION...]
#   DIR  the three binaries [default: build them]
set -euo pipefail
repo=$(realpath "$(dirname "$0")/..")
version=4.32.5
venv=${XDG_CACHE_HOME:-$HOME/.cache}/mooncake-distribution/schemathesis-$version

# Generated requests contain arbitrary addresses, so the test runs in a network namespace that has only loopback.
# The PID namespace ends the servers with it.
if [ "${1:-}" != --isolated ]; then
    if [[ ${1:--} != -* ]]; then
        bin=$(realpath -e "$1")
        shift
    else
        "$repo/scripts/setup.sh"
        # shellcheck source=scripts/env.sh
        . "$repo/scripts/env.sh"
        (cd "$repo" && cargo build --quiet --workspace --bin mooncake_master --bin mooncake_client --bin mooncakectl)
        bin=$CARGO_TARGET_DIR/debug
    fi
    "$repo/scripts/clients/test.sh" "$bin"
    if [ ! -f "$venv/.complete" ]; then
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet --no-compile --retries 10 "schemathesis==$version"
        touch "$venv/.complete"
    fi
    work=$(mktemp -d)
    trap 'chmod -R u+w "$work"; rm -rf "$work"' EXIT
    env --ignore-environment --chdir "$work" HOME="$work" PATH="$bin:$venv/bin:$PATH" \
        unshare --map-root-user --net --pid --kill-child "$repo/scripts/test-openapi.sh" --isolated "$@" || {
        tail -n 10 "$work"/*.log >&2
        exit 1
    }
    exit
fi
shift

ip link set lo up
export MOONCAKE_TOKEN=admin-token-of-the-openapi-test
echo "$MOONCAKE_TOKEN" >admin.token
mkdir model
echo weights >model/weights.bin
node=127.0.0.1:25001
url=http://127.0.0.1:9003
mooncake_master --bootstrap --node-grace-s 5 --admin-token-file admin.token --audit-log audit.jsonl 2>master.log &
mooncake_client --node-id $node --data-address $node --masters 127.0.0.1:50051 --root store \
    --allow-source "$PWD/model" --allow-source push:// 2>client.log &

python3 "$repo/scripts/openapi_examples.py" $url $node "$PWD/model"

cat >schemathesis.toml <<EOF
[dictionaries]
names.values = ["demo"]
nodes.values = ["$node"]
sources.values = ["$PWD/model"]
objects.values = ["demo/demo/chunk-000"]

[parameters]
"query.wait" = "10ms"
"query.key" = { dictionary = "objects", probability = 0.5 }
"path.job_id" = { dictionary = "names", probability = 0.5 }
"path.name" = { dictionary = "names", probability = 0.5 }
"path.node_id" = { dictionary = "nodes", probability = 0.5 }
"body.source" = { dictionary = "sources", probability = 0.7 }
$(printf '"body.model.%s" = { dictionary = "names", probability = 0.9 }\n' model_id revision format provider)
EOF
cat >hooks.py <<'EOF'
import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    # A stale read of an index that the log has not reached is meant to return 503.
    query = case.query if isinstance(case.query, dict) else {}
    if "stale" in str(query.get("consistency")) and "min_index" in query:
        query["min_index"] = 1
EOF

checks=not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,ignored_auth
SCHEMATHESIS_HOOKS=hooks schemathesis run $url/openapi.json --header "Authorization: Bearer $MOONCAKE_TOKEN" \
    --checks $checks --phases coverage,fuzzing --max-examples 50 --seed 1 --request-timeout 90 \
    --suppress-health-check all "$@"
if grep panicked ./*.log; then
    exit 1
fi
python3 -m json.tool --json-lines audit.jsonl >/dev/null
