"""Pushes checkpoints to a Mooncake distribution cluster, and waits for models on its nodes.

Each function runs the `mooncakectl` in this package, which reads MOONCAKE_ENDPOINTS, MOONCAKE_CA_FILE and MOONCAKE_TOKEN.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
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
    superseded: bool = False
    """A rollback or a later update had set another version, so the pin was left alone."""


def push(
    path: str | os.PathLike[str],
    *,
    pin: str | None = None,
    base_dir: str | os.PathLike[str] | None = None,
    model_id: str | None = None,
    selector: Mapping[str, str] | None = None,
    watch: bool = False,
    until_loaded: bool = False,
    step: int | None = None,
    options: Sequence[str] = (),
) -> Pushed:
    """Uploads a model, and returns once two nodes have it, or with `watch` all targets.

    With `until_loaded`, it returns once every engine that follows the pin has the version, and raises if one cannot load it.
    An empty `selector` selects all nodes. `options` are more arguments of `mooncakectl push`, such as ["--keep=4"].
    """
    arguments = _flags({"pin": pin, "base-dir": base_dir, "model-id": model_id}, options) + _targets(selector)
    arguments += [flag for flag, is_set in {"--watch": watch, "--until-loaded": until_loaded}.items() if is_set]
    if step is not None:
        arguments.append(f"--step={step}")
    result = _run("push", arguments, os.fspath(path))
    model = result["model_ref"]
    return Pushed(
        model["model_id"],
        model["revision"],
        result["job_id"],
        result["size_bytes"],
        result["sent_bytes"],
        result["copies"],
        result["superseded"],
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
    max_wait = None if timeout is None else f"{round(timeout * 1000)}ms"
    arguments = _flags({"root": root, "node-url": node, "max-wait": max_wait}, options)
    return Path(_run("wait", arguments, name)["path"])


def _check_push(pin: str, model_id: str | None, selector: Mapping[str, str] | None, options: Sequence[str]) -> None:
    """Raises if no model could be pushed with these arguments. Changes nothing."""
    arguments = _flags({"pin": pin, "model-id": model_id}, options) + _targets(selector)
    arguments = [argument for argument in arguments if argument not in ("--watch", "-w", "--until-loaded")]
    arguments += [] if "--allow-incomplete" in arguments else ["--allow-incomplete"]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "config.json").write_text("{}")
        Path(directory, "model.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
        _run("push", [*arguments, "--dry-run"], directory, is_quiet=True)


def _targets(selector: Mapping[str, str] | None) -> list[str]:
    if selector is None:
        return []
    return [f"--selector={key}={value}" for key, value in selector.items()] or ["--all"]


def _flags(values: Mapping[str, str | os.PathLike[str] | None], options: Sequence[str]) -> list[str]:
    if isinstance(options, str):
        raise TypeError(f"options must be a list of arguments, such as [{options!r}]")
    return [f"--{name}={os.fspath(value)}" for name, value in values.items() if value is not None] + list(options)


def _run(command: str, arguments: list[str], subject: str, is_quiet: bool = False) -> Any:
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
                elif not is_quiet:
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
