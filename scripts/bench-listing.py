#!/usr/bin/env python3
"""Times the listing of a model with 200 shards, from a mock hub that delays each response.

Usage: scripts/bench-listing.py BIN_DIR...    uses 4 ports from PORT (9470)
"""

import asyncio
import json
import os
import re
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PORT = int(os.environ.get("PORT", "9470"))
HUB, RPC, API, NODE = (f"127.0.0.1:{PORT + n}" for n in range(4))
SHARDS, TENSORS, TENSOR_BYTES, ROUNDS = 200, 20, 250_000_000, 7
LATENCIES = (0.02, 0.1)


def model() -> dict[str, bytes]:
    """Of a shard, only the header."""
    files, index = {"config.json": b'{"architectures": ["Model"]}'}, {}
    for shard in range(1, SHARDS + 1):
        name = f"model-{shard:05}-of-{SHARDS:05}.safetensors"
        tensors = {
            f"layers.{shard}.{n}.weight": {
                "dtype": "U8",
                "shape": [TENSOR_BYTES],
                "data_offsets": [n * TENSOR_BYTES, (n + 1) * TENSOR_BYTES],
            }
            for n in range(TENSORS)
        }
        header = json.dumps(tensors).encode()
        files[name] = struct.pack("<Q", len(header)) + header
        index.update(dict.fromkeys(tensors, name))
    files["model.safetensors.index.json"] = json.dumps({"weight_map": index}).encode()
    return files


class Hub:
    """Redirects every download, as the real one does. Only what comes before the redirect is rate-limited."""

    def __init__(self) -> None:
        self.files, self.latency, self.limited = model(), 0.0, 0
        entries = [
            {"type": "file", "path": path, "size": self.size(path), "oid": f"{n:040x}"}
            for n, path in enumerate(self.files, 1)
        ]
        self.tree = json.dumps(entries).encode()

    def size(self, path: str) -> int:
        is_shard = path.endswith(".safetensors")
        return len(self.files[path]) + is_shard * TENSORS * TENSOR_BYTES

    def respond(self, path: str, head: str) -> tuple[str, bytes]:
        """The status line's end with the headers, and the body."""
        name = path.rpartition("/")[2]
        if not path.startswith("/content/"):
            self.limited += 1
            if "/resolve/" in path:
                return (
                    f"302 Found\r\nLocation: http://localhost:{PORT}/content/{name}",
                    b"",
                )
            return "200 OK", self.tree if "/tree/" in path else b'{"sha":"%040d"}' % 1
        first, last = map(int, re.findall(r"bytes=(\d+)-(\d+)", head)[0])
        status = f"206 Partial Content\r\nContent-Range: bytes {first}-{last}/{self.size(name)}"
        return status, self.files[name].ljust(last + 1)[first : last + 1]

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                status, body = self.respond(head.split()[1], head)
                await asyncio.sleep(self.latency)
                reply = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n"
                writer.write(reply.encode() + body)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()


async def measure(hub: Hub, programs: Path, work: str) -> None:
    env = {"HF_ENDPOINT": f"http://{HUB}", "RUST_LOG": "error"}
    master = f"--node-id=1 --data-dir={work}/master --rpc-address={RPC} --http-address={API} --initial-cluster=1={RPC}/{API} --bootstrap"
    client = f"--root={work}/root --masters={RPC} --data-address=127.0.0.1:0 --http-address={NODE} --allow-source=hf:// --transport=tcp"
    servers = [
        await asyncio.create_subprocess_exec(programs / name, *flags.split(), env=env)
        for name, flags in [("mooncake_master", master), ("mooncake_client", client)]
    ]
    listing = [programs / "mooncakectl", f"--endpoint={API}", "distribute"]
    listing += ["hf://org/model", "--all", "--dry-run"]

    async def run(*command: str | Path) -> float:
        began = time.monotonic()
        await asyncio.to_thread(
            subprocess.run, command, check=True, stdout=subprocess.DEVNULL
        )
        return time.monotonic() - began

    try:
        retries = ["--retry", "60", "--retry-delay", "1", "--retry-all-errors"]
        await run("curl", "-qsf", "--noproxy", "*", *retries, f"http://{NODE}/readyz")
        for hub.latency in LATENCIES:
            hub.limited = 0
            seconds = statistics.median([await run(*listing) for _ in range(ROUNDS)])
            print(
                f"{programs}: {1000 * seconds:.0f} ms at {1000 * hub.latency:.0f} ms of latency, "
                f"{hub.limited // ROUNDS} rate-limited requests (median of {ROUNDS})"
            )
    finally:
        for server in servers:
            server.kill()
            await server.wait()


async def main() -> None:
    hub = Hub()
    async with await asyncio.start_server(hub.serve, "127.0.0.1", PORT, backlog=1024):
        for programs in sys.argv[1:] or sys.exit(__doc__):
            with tempfile.TemporaryDirectory() as work:
                await measure(hub, Path(programs).resolve(), work)


asyncio.run(main())
