#!/usr/bin/env python3
"""Runs each request file as exactly one job, across failovers and restarts of this program.

Usage: control_plane.py URL DATABASE REQUEST.json...
Once a result has been printed, the next run creates a new job for that file.
Set MOONCAKE_TOKEN if the cluster has tokens, and SSL_CERT_FILE if it has its own authority.
"""

import http.client
import json
import os
import random
import sqlite3
import sys
import time
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

CONCURRENT_JOBS = 16
WAIT_S = 2  # A short poll allows a short timeout.
MIN_TIMEOUT_S = 4  # Leaves a frozen master soon, whatever the balancer does.
MAX_TIMEOUT_S = 75  # Covers the listing of a source.
MAX_TRIES = 600


def call(url: str, body: str | None = None) -> tuple[int, str]:
    """Sends a request until its outcome is known, and returns the status and the body."""
    request = urllib.request.Request(url, body.encode() if body else None, {"Content-Type": "application/json"})
    if token := os.environ.get("MOONCAKE_TOKEN"):
        request.add_header("Authorization", f"Bearer {token}")
    timeout: float = MIN_TIMEOUT_S
    for _ in range(MAX_TRIES):
        try:
            with urllib.request.urlopen(request, timeout=timeout) as response:
                return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, urllib.error.HTTPError) and error.code < 500 and error.code not in (408, 429):
                return error.code, error.read().decode(errors="replace")
            print(f"retrying after: {error}", file=sys.stderr)
            if isinstance(getattr(error, "reason", error), TimeoutError):
                timeout = min(1.5 * timeout, MAX_TIMEOUT_S)
            else:
                time.sleep(random.uniform(0.5, 1.5))
    raise TimeoutError(f"{url} is unavailable. Run this program again to continue")


def run_job(api: str, request: str) -> dict[str, Any]:
    """Creates or finds the request's job, and returns its final status."""
    jobs = f"{api}/api/v1/model-distribution/jobs"
    code, text = call(jobs, request)
    while code in (200, 201):
        job: dict[str, Any] = json.loads(text)
        if job["status"] in ("completed", "failed", "canceled"):
            return job
        code, text = call(f"{jobs}/{job['job_id']}?wait={WAIT_S}s&since={job['version']}")
        if code == 404:  # The masters were restored from an older backup.
            code, text = call(jobs, request)
    # An id that has expired is refused for good, so it counts as an outcome.
    return {"status": "expired" if '"job_conflict"' in text else "refused", "last_error": text}


def is_usable(job: dict[str, Any]) -> bool:
    return job["status"] == "completed" and all(it["checksum_verified"] for it in job["placements"] if it["requested"])


def main(api: str, database: str, files: list[str]) -> int:
    db = sqlite3.connect(database)
    db.execute("CREATE TABLE IF NOT EXISTS jobs (request TEXT PRIMARY KEY, id TEXT)")
    names = {json.dumps(json.loads(Path(file).read_bytes()), sort_keys=True): file for file in files}
    # Each id is on disk before it is sent, so a restart resends it and does not make another.
    with db:
        db.executemany("INSERT OR IGNORE INTO jobs VALUES (?, ?)", [(it, str(uuid.uuid4())) for it in names])
    ids = dict(db.execute("SELECT request, id FROM jobs"))

    with ThreadPoolExecutor(CONCURRENT_JOBS) as pool:
        bodies = [json.dumps({**json.loads(request), "job_id": ids[request]}) for request in names]
        results = dict(zip(names, pool.map(lambda body: run_job(api, body), bodies), strict=True))

    for request, file in names.items():
        job = results[request]
        paths = {}
        if is_usable(job):  # This is where a real control plane starts its engines.
            paths = {it["node_id"]: it["local_path"] for it in job["placements"] if it["requested"]}
        warnings = [warning["code"] for warning in job.get("warnings", [])]
        report = {"status": job["status"], "error": job["last_error"], "warnings": warnings, "paths": paths}
        print(json.dumps({"file": file, **report}), flush=True)
    # A refusal, as of an expired token, says nothing about the job. The next run asks for it again.
    ended = [(request,) for request, job in results.items() if job["status"] != "refused"]
    with db:
        db.executemany("DELETE FROM jobs WHERE request = ?", ended)
    return 0 if all(map(is_usable, results.values())) else 1


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1].rstrip("/"), sys.argv[2], sys.argv[3:]))
