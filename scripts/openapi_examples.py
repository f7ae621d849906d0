"""Part of test-openapi.sh: gets a successful response from every operation and validates it against the schema.

Generated requests rarely satisfy a write's preconditions. The resources named "demo" are left for them to find.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import schemathesis
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

URL, NODE, SOURCE = sys.argv[1:]
API = "/api/v1"
JOBS = f"{API}/model-distribution/jobs"
MODEL = dict.fromkeys(["model_id", "revision", "format", "provider"], "demo")
CHECKS = [content_type_conformance, response_schema_conformance, status_code_conformance]

schema = schemathesis.openapi.from_url(f"{URL}/openapi.json", wait_for_schema=60)
untested = {(method, path) for path, item in schema.raw_schema["paths"].items() for method in item}


def call(method: str, path: str, until: Callable[[Any], bool] | None = None, **fields: Any) -> None:
    """Repeats a request until it succeeds and its response satisfies `until`."""
    fields.setdefault("path_parameters", {"job_id": "demo", "name": "demo", "node_id": NODE})
    case = schema[path][method].Case(**fields)
    for _ in range(300):
        response = case.call(headers={"Authorization": f"Bearer {os.environ['MOONCAKE_TOKEN']}"})
        case.validate_response(response, checks=CHECKS)
        if response.status_code == 500:
            break
        if response.status_code < 300 and (until is None or until(response.json())):
            untested.discard((method, path))
            return
        time.sleep(0.2)
    sys.exit(f"{method} {path}: {response.status_code} {response.text}")


def jobs_and_models() -> None:
    request = {"job_id": "demo", "source": SOURCE, "model": MODEL, "target_nodes": [NODE]}
    call("post", JOBS, body=request | {"dry_run": True})
    call("post", JOBS, body=request)
    call("get", JOBS, query={"job_id": "demo"}, until=lambda job: job["status"] == "completed")
    call("get", JOBS)
    call("get", f"{API}/objects", query={"key": "demo/demo/chunk-000"})
    call("get", f"{API}/models", query={"node": NODE}, until=lambda page: page["models"])
    call("get", f"{API}/models/copies", query=MODEL)
    call("get", f"{API}/models/manifest", query=MODEL)
    call("get", f"{API}/models/refs", query={"model_id": "demo"})
    call("post", f"{API}/models/verify", body={"model": MODEL})
    call("post", f"{API}/models/delete", body={"model": MODEL, "all": True, "dry_run": True})


def failing_node() -> None:
    """A frozen node keeps its job unfinished until it is canceled."""
    node = "127.0.0.1:25002"
    ids = {"node_id": node, "job_id": "slow"}
    flags = f"--data-address {node} --http-address 127.0.0.1:9301 --root slow"
    with open("slow-client.log", "w") as log:
        client = subprocess.Popen(["mooncake_client", "--masters=127.0.0.1:50051", *flags.split()], stderr=log)
    call("get", API + "/nodes/{node_id}", path_parameters=ids)
    client.send_signal(signal.SIGSTOP)
    request = {"job_id": "slow", "source": SOURCE, "model": MODEL, "seed_node_id": NODE, "target_nodes": [node]}
    call("post", JOBS, body=request)
    call("get", JOBS + "/{job_id}", path_parameters=ids, until=lambda job: job.get("waiting"))
    call("get", JOBS, query={"id_prefix": "sl"}, until=lambda page: page["jobs"][0].get("wait"))
    call("get", f"{API}/overview")
    call("post", JOBS + "/{job_id}/cancel", path_parameters=ids)
    call("post", API + "/nodes/{node_id}/labels", path_parameters=ids, body={"assigned": {"pool": "a"}})
    call("post", API + "/nodes/{node_id}/drain", path_parameters=ids)
    call("post", API + "/nodes/{node_id}/undrain", path_parameters=ids)
    client.kill()
    call("get", API + "/nodes/{node_id}", path_parameters=ids, until=lambda view: view["status"] == "down")
    call("post", JOBS + "/{job_id}/retry", path_parameters=ids, body={})
    call("delete", API + "/nodes/{node_id}", path_parameters=ids)


def pins_and_tokens() -> None:
    pin = {"name": "demo", "source": SOURCE, "model": MODEL, "settings": {"selector": {}}}
    for collection, body in [("pins", pin), ("tokens", {"name": "demo", "role": "read"})]:
        call("post", f"{API}/{collection}", body=body)
        call("delete", f"{API}/{collection}/{{name}}")
        call("post", f"{API}/{collection}", body=body)
    call("post", API + "/pins/{name}/begin", until=lambda begun: begun["began"])
    call("post", API + "/pins/{name}/rollback", body={"to": MODEL})
    call("post", API + "/pins/{name}/use", body={"versions": []})
    call("get", API + "/pins/{name}/history", until=lambda history: history["events"])
    limits = {"models": ["team/*"], "sources": [SOURCE], "expires_in_s": 3600}
    call("post", f"{API}/tokens", body={"name": "team", "role": "operate"} | limits)
    call("post", f"{API}/tokens", body={"name": "member", "role": "operate", "team": "demo"})
    call("post", API + "/teams/{name}/quota", body={"quota_bytes": 1 << 30})
    call("post", API + "/pins/{name}/transfer", body={"team": "demo"})


def push() -> None:
    file = {"path": "w.bin", "size_bytes": 1, "checksum": "sha256:" + "0" * 64, "download_url": "push://", "artifact_key": "w"}
    file["chunk_layout"] = {"chunk_size_bytes": 1, "chunk_count": 1, "object_prefix": "w"}
    model = MODEL | {"model_id": "pushed"}
    manifest = model | {"file_manifest_version": "v1", "total_size_bytes": 1, "files": [file]}
    ids = {"job_id": "pushed"}
    call("post", f"{API}/pushes", body=ids | {"manifest": manifest, "target_nodes": [NODE]})
    call("get", API + "/pushes/{job_id}", path_parameters=ids, until=lambda status: status["upload_url"])


def membership() -> None:
    flags = "--node-id 2 --data-dir second --rpc-port 50061 --http-port 9013 --admin-token-file admin.token"
    with open("second-master.log", "w") as log:
        master = subprocess.Popen(["mooncake_master", *flags.split()], stderr=log)
    member = {"id": 2, "rpc_address": "127.0.0.1:50061"}
    call("post", f"{API}/cluster/add", body=member)
    call("post", f"{API}/cluster/set-address", body=member | {"http_address": "localhost:9013"})
    call("post", f"{API}/cluster/promote", body={"id": 2})
    call("post", f"{API}/cluster/confirm-tokens")
    call("post", f"{API}/cluster/transfer", body={"to": 1})
    call("post", f"{API}/cluster/remove", body={"id": 2})
    master.kill()


schema.validate()
jobs_and_models()
failing_node()
pins_and_tokens()
push()
membership()
for verb, route in sorted(untested):
    if verb == "get":
        call(verb, route)
if untested:
    sys.exit(f"add a successful request for these operations: {sorted(untested)}")
