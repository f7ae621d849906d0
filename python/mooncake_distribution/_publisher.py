"""Pushes one directory after another in the background, and skips to the newest."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from . import MooncakeError, Pushed

_log = logging.getLogger(__package__)
# Of snapshots. The Trainer does not upload what starts with an underscore to the hub.
_PREFIX = "_mooncake-"
_FORMER_PREFIX = ".mooncake-"
_INTERRUPTED = (-signal.SIGINT, 128 + signal.SIGINT)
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


def sweep(output_dir: Path) -> None:
    """Removes the snapshots of trainings that were killed."""
    for prefix in _PREFIX, _FORMER_PREFIX:
        for snapshot in output_dir.glob(f"{prefix}*"):
            _remove(snapshot)


def _last_uncaught() -> BaseException | None:
    """Python sets this before it waits for threads to end, and so does a notebook."""
    return getattr(sys, "last_value", None)


class Publisher:
    """Keeps at most three snapshots: the base, the one that is being pushed, and the next."""

    def __init__(self, push: Callable[..., Pushed]) -> None:
        self._push = push
        self._changed = threading.Condition()
        self._is_running = False
        self._base: Path | None = None
        self._next: tuple[Path, int | None] | None = None
        self._outcome: Pushed | Exception | None = None
        self._uncaught_before: BaseException | None = None

    def __reduce__(self) -> tuple[type[Publisher], tuple[Callable[..., Pushed]]]:
        """A copy, as Ray makes of a trainer, starts afresh."""
        return Publisher, (self._push,)

    def submit(self, checkpoint: Path, step: int | None = None) -> None:
        """Takes a snapshot of hard links, so the trainer may delete the checkpoint afterwards."""
        snapshot = None
        try:
            snapshot = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=checkpoint.parent))
            shutil.copytree(checkpoint, snapshot, ignore=_TRAINING_STATE, copy_function=_link, dirs_exist_ok=True)
        except OSError as error:
            _remove(snapshot)
            self.join()
            self._finish(error)
            return
        with self._changed:
            self._drop_next()
            self._next, self._uncaught_before = (snapshot, step), _last_uncaught()
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._work, name="mooncake-push").start()

    def join(self) -> Pushed | Exception | None:
        """Waits for the newest checkpoint, and returns how it went."""
        with self._changed:
            try:
                self._changed.wait_for(lambda: not self._is_running)
            except KeyboardInterrupt:
                self._drop_next()
                raise
            return self._outcome

    def close(self) -> None:
        self.join()
        _remove(self._base)
        self._base = None

    def _drop_next(self) -> None:
        _remove(self._next[0] if self._next else None)
        self._next = None

    def _is_interrupted(self, outcome: Pushed | Exception | None) -> bool:
        """Ctrl-C in a terminal also ends the running push. In a notebook it reaches only the training."""
        uncaught = _last_uncaught()
        return (isinstance(outcome, MooncakeError) and outcome.exit_code in _INTERRUPTED) or (
            isinstance(uncaught, KeyboardInterrupt) and uncaught is not self._uncaught_before
        )

    def _work(self) -> None:
        outcome: Pushed | Exception | None = None
        while True:
            with self._changed:
                if self._is_interrupted(outcome):
                    self._drop_next()
                    _remove(self._base)
                    self._base = None
                if self._next is None:
                    self._is_running = False
                    self._changed.notify_all()
                    return
                (snapshot, step), self._next = self._next, None
            unused: Path | None = snapshot
            try:
                outcome = self._push(snapshot, base_dir=self._base, step=step)
                self._base, unused = snapshot, self._base
            except Exception as error:  # noqa: BLE001 - the training goes on, and `join` has the error.
                outcome = error
            self._finish(outcome)
            _remove(unused)

    def _finish(self, outcome: Pushed | Exception) -> None:
        self._outcome = outcome
        if isinstance(outcome, Exception):
            _log.error("the push of a checkpoint failed: %s", outcome)
        elif not outcome.superseded:
            _log.info("published %s@%s in %d bytes", outcome.model_id, outcome.revision, outcome.sent_bytes)
