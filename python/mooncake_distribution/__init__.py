"""Pushes checkpoints to a Mooncake distribution cluster, and waits for models on its nodes.

Each function runs the `mooncakectl` in this package, which reads MOONCAKE_ENDPOINTS, MOONCAKE_CA_FILE and MOONCAKE_TOKEN.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

__all__ = ["MooncakeError", "Pushed", "push", "wait"]

_PROGRAM = Path(__file__).with_name("mooncakectl")


class MooncakeError(RuntimeError):
    """`mooncakectl` failed."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code


@dataclass(frozen=True)
class Pushed:
    """A version that the cluster has staged."""

    model_id: str
    revision: str
    job_id: str
    size_bytes: int
    sent_bytes: int
    copies: int


def push(
    path: str | os.PathLike[str],
    *,
    pin: str | None = None,
    base_dir: str | os.PathLike[str] | None = None,
    model_id: str | None = None,
    selector: Mapping[str, str] | None = None,
    watch: bool = False,
    options: Sequence[str] = (),
) -> Pushed:
    """Uploads a model, and returns once two nodes have it, or with `watch` all targets.

    An empty `selector` selects all nodes. `options` are more arguments of `mooncakectl push`, such as ["--keep=4"].
    """
    arguments = _flags({"pin": pin, "base-dir": base_dir, "model-id": model_id}, options)
    if selector is not None:
        arguments += [f"--selector={key}={value}" for key, value in selector.items()] or ["--all"]
    if watch:
        arguments.append("--watch")
    result = _run("push", arguments, os.fspath(path))
    model = result["model_ref"]
    return Pushed(
        model["model_id"],
        model["revision"],
        result["job_id"],
        result["size_bytes"],
        result["sent_bytes"],
        result["copies"],
    )


def wait(
    name: str,
    *,
    root: str | os.PathLike[str] | None = None,
    node: str | None = None,
    timeout: float | None = None,
    options: Sequence[str] = (),
) -> Path:
    """Returns the directory of a pin or model on this node, once it is staged. `timeout` is in seconds."""
    deadline = None if timeout is None else f"{round(timeout * 1000)}ms"
    return Path(_run("wait", _flags({"root": root, "node": node, "deadline": deadline}, options), name)["path"])


def _flags(values: Mapping[str, str | os.PathLike[str] | None], options: Sequence[str]) -> list[str]:
    if isinstance(options, str):
        raise TypeError(f"options must be a list of arguments, such as [{options!r}]")
    return [f"--{name}={os.fspath(value)}" for name, value in values.items() if value is not None] + list(options)


def _run(command: str, arguments: list[str], subject: str) -> Any:
    """Passes progress and warnings on to `sys.stderr`, which a notebook shows too."""
    line = [str(_PROGRAM), command, "--json", *arguments, "--", subject]
    error, pipe = "", subprocess.PIPE
    with subprocess.Popen(
        line, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, encoding="utf-8", errors="replace"
    ) as process:
        assert process.stdout and process.stderr
        try:
            for text in process.stderr:
                if text.startswith('{"error"'):
                    error = json.loads(text)["error"]["message"]
                else:
                    print(text, end="", file=sys.stderr)
            # One small document, which fits into the pipe.
            output = process.stdout.read()
        except BaseException:
            process.kill()
            raise
    if process.returncode != 0:
        raise MooncakeError(error or f"mooncakectl {command} ended with code {process.returncode}", process.returncode)
    return json.loads(output)


def _main() -> None:
    os.execv(_PROGRAM, ["mooncakectl", *sys.argv[1:]])
