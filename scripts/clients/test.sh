#!/usr/bin/env bash
# Part of test-openapi.sh: generates clients from the unedited /openapi.json with OpenAPI Generator. Each runs the RFC's
# example and reads a pin on a real master with two nodes. Java only parses the responses.
# Usage: scripts/clients/test.sh DIR [LANGUAGE...]
#   DIR       the three binaries
#   LANGUAGE  go, typescript, python or java [default: all]
set -euo pipefail
here=$(realpath "$(dirname "$0")")
repo=$here/../..
pypi=(openapi-generator-cli==7.29.0 pydantic==2.14.4 python-dateutil==4.0.0 urllib3==2.8.1 ruff==0.17.8 mypy==2.5.0)
npm=(typescript@7.1.2 @types/node@26.6.13 oxlint@1.101.0)

# The network namespace frees the RFC's ports, and the PID namespace ends the servers with the test.
if [ "${1:?usage: $0 DIR [LANGUAGE...]}" != --isolated ]; then
    bin=$(realpath -e "$1")
    # shellcheck source=scripts/env.sh
    . "$repo/scripts/env.sh"
    tools=$mooncake_cache/openapi-clients-$(cksum <<<"${pypi[*]} ${npm[*]}" | cut -d ' ' -f 1)
    "$repo/scripts/setup.sh" --no-rocksdb python3-venv iproute2 jq golang-go golang-gopkg-validator.v2-dev \
        default-jdk-headless libgoogle-gson-java libokio-java libjakarta-annotation-api-java
    if [ ! -f "$tools/.complete" ]; then
        python3 -m venv --clear "$tools"
        "$tools/bin/pip" install --quiet --no-compile --retries 10 "${pypi[@]}"
        npm install --prefix "$tools" --no-audit --no-fund "${npm[@]}"
        touch "$tools/.complete"
    fi
    work=$(mktemp -d)
    trap 'chmod -R u+w "$work"; rm -rf "$work"' EXIT
    env --ignore-environment --chdir "$work" HOME="$work" LANG=C.UTF-8 \
        PATH="$bin:$tools/bin:$tools/node_modules/.bin:$PATH" \
        unshare --map-root-user --net --pid --kill-child "$here/test.sh" --isolated "$tools" "${@:2}" || {
        tail -n 10 "$work"/*.log >&2
        exit 1
    }
    exit
fi
tools=$2
shift 2
[ $# -gt 0 ] || set -- go typescript python java
url=http://127.0.0.1:9003

# generate GENERATOR DIR [OPTION...]
generate() {
    java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -jar "$tools"/lib/*/site-packages/openapi_generator_cli/*.jar \
        generate --input-spec $url/openapi.json --generator-name "$1" --output "${@:2}" >generator.log
}

# api PATH [CURL_OPTION...]
api() { curl --silent --show-error --fail --oauth2-bearer "$MOONCAKE_TOKEN" "$url/api/v1/$1" "${@:2}"; }

# await PATH JQ_CONDITION: prints the first response that meets the condition.
await() {
    for _ in {1..300}; do
        if api "$1" &>response.log && jq --exit-status "$2" response.log >/dev/null; then
            cat response.log
            return
        fi
        sleep 0.2
    done
    echo "timed out waiting for $1: $2" >&2
    return 1
}

test_go() {
    # Go's constants share one namespace, and several enums have a value such as `failed`.
    generate go go/src/openapi --additional-properties enumClassPrefix=true
    # The client's one dependency comes from Debian, whose 2016 version rejects the scalars that later ones accept.
    mkdir go/src/gopkg.in
    cp -rL /usr/share/gocode/src/gopkg.in/validator.v2 go/src/gopkg.in
    sed -i '/sv.Kind() != reflect.Struct/{n;s/ErrUnsupported/nil/}' go/src/gopkg.in/validator.v2/validator.go
    local -x GO111MODULE=off GOPATH=$PWD/go GOCACHE=$tools/go-cache CGO_ENABLED=0
    gofmt "$here/example.go" | diff "$here/example.go" -
    go build -trimpath -o go/example "$here/example.go"
    go vet -trimpath "$here/example.go"
    timeout --verbose 60 go/example $url request.json
}

test_typescript() {
    # Without the prefix, the parameters of `create_job` get the same name as the schema `CreateJobRequest`.
    generate typescript-fetch typescript --additional-properties prefixParameterInterfaces=true
    cp "$here/example.ts" typescript
    oxlint --deny-warnings typescript/example.ts
    tsc --strict --module nodenext --types node --typeRoots "$tools/node_modules/@types" typescript/example.ts
    timeout --verbose 60 node typescript/example.js $url request.json
}

test_python() {
    generate python python
    python3 -m compileall -q python/openapi_client
    ruff check --quiet --no-cache "$here/example.py"
    MYPYPATH=python mypy --strict --follow-imports=silent "$here/example.py"
    PYTHONPATH=python timeout --verbose 60 python3 "$here/example.py" $url request.json
}

test_java() {
    echo "java: models only, because Debian lacks OkHttp 4, gson-fire and jackson-databind-nullable"
    generate java java --additional-properties openApiNullable=false,useJakartaEe=true
    local jars=/usr/share/java sources=java/src/main/java/org/openapitools/client
    local -x CLASSPATH=classes:$jars/gson.jar:$jars/okio.jar:$jars/jakarta-annotation-api.jar
    # gson-fire only handles discriminators, and the document has none.
    sed -i '/gsonfire\|GsonFireBuilder/d; s/fireBuilder.createGsonBuilder()/new GsonBuilder()/' $sources/JSON.java
    javac -d classes $sources/{JSON,ApiException}.java $sources/model/*.java
    javac -d classes -Xlint:all,-path -Werror "$here/Example.java"
    api model-distribution/jobs --json @request.json >created.json
    await "model-distribution/jobs?job_id=java" '.status == "completed"' >completed.json
    java -ea Example request.json created.json completed.json pin.json
}

ip link set lo up
export MOONCAKE_TOKEN=admin-token-of-the-clients-test
echo "$MOONCAKE_TOKEN" >admin.token
mkdir model
head -c 1048576 /dev/urandom >model/model.bin
mooncake_master --bootstrap --admin-token-file admin.token 2>master.log &
for i in 1 2; do
    node=127.0.0.1:2500$i
    mooncake_client --node-id $node --data-address $node --http-address 127.0.0.1:930$i --masters 127.0.0.1:50051 \
        --root store-$i --allow-source "$PWD/model" 2>client-$i.log &
    await nodes/$node '.status == "up"' >/dev/null
done
# Both limits are unions in the schema, which generators easily get wrong.
mooncakectl pin create demo "$PWD/model" --all --min-ready 50% --max-reloading 1 &>pin.log
await pins/demo '.current.staged_nodes == 2' >pin.json

for language; do
    # Each language gets its own job and model, so that none finds the work already done.
    sed "s|/tmp/mooncake-dist-test|$PWD/model|; s|demo-model|$language-model|" "$repo/proto/tests/data/rfc_example.json" |
        jq --arg id "$language" '.job_id = $id' >request.json
    "test_$language"
    # This gets a 409 if the generated types changed the meaning of the request.
    api model-distribution/jobs --json @request.json | jq --exit-status '.status == "completed"' >/dev/null
    echo "$language: passed"
done
