"""Pushes one directory after another in the background, and skips to the newest."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from . import Pushed

_log = logging.getLogger(__package__)
# What only resuming the training needs.
_TRAINING_STATE = shutil.ignore_patterns(
    "optimizer*",
    "scheduler.pt",
    "scaler.pt",
    "rng_state*",
    "trainer_state.json",
    "training_args.bin",
    "global_step*",
    "pytorch_model_fsdp*",
)


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _remove(snapshot: Path | None) -> None:
    if snapshot:
        shutil.rmtree(snapshot, ignore_errors=True)


class Publisher:
    """Keeps at most three snapshots: the base, the one that is being pushed, and the next."""

    def __init__(self, push: Callable[..., Pushed]) -> None:
        self._push = push
        self._changed = threading.Condition()
        self._is_running = False
        self._base: Path | None = None
        self._next: Path | None = None
        self._outcome: Pushed | Exception | None = None

    def __reduce__(self) -> tuple[type[Publisher], tuple[Callable[..., Pushed]]]:
        """A copy, as Ray makes of a trainer, starts afresh."""
        return Publisher, (self._push,)

    def submit(self, checkpoint: Path) -> None:
        """Takes a snapshot of hard links, so the trainer may delete the checkpoint afterwards."""
        snapshot = None
        try:
            snapshot = Path(tempfile.mkdtemp(prefix=".mooncake-", dir=checkpoint.parent))
            shutil.copytree(checkpoint, snapshot, ignore=_TRAINING_STATE, copy_function=_link, dirs_exist_ok=True)
        except OSError as error:
            _remove(snapshot)
            self.join()
            self._finish(error)
            return
        with self._changed:
            _remove(self._next)
            self._next = snapshot
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._work, name="mooncake-push").start()

    def join(self) -> Pushed | Exception | None:
        """Waits for the newest checkpoint, and returns how it went."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_running)
            return self._outcome

    def close(self) -> None:
        self.join()
        _remove(self._base)
        self._base = None

    def _work(self) -> None:
        while True:
            with self._changed:
                snapshot, self._next = self._next, None
                if snapshot is None:
                    self._is_running = False
                    self._changed.notify_all()
                    return
            try:
                self._finish(self._push(snapshot, base_dir=self._base))
                self._base, snapshot = snapshot, self._base
            except Exception as error:  # noqa: BLE001 - the training goes on, and `join` has the error.
                self._finish(error)
            _remove(snapshot)

    def _finish(self, outcome: Pushed | Exception) -> None:
        self._outcome = outcome
        if isinstance(outcome, Exception):
            _log.error("cannot publish the checkpoint: %s", outcome)
        else:
            _log.info("published %s@%s in %d bytes", outcome.model_id, outcome.revision, outcome.sent_bytes)
