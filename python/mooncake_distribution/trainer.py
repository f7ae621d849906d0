"""A callback for the `Trainer` of `transformers`."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from . import MooncakeError, Pushed, _check_push, push
from ._publisher import Publisher, sweep

__all__ = ["PushCallback"]


class PushCallback(TrainerCallback):  # type: ignore[misc, unused-ignore]
    """Makes each saved checkpoint the pin's next version, without delaying the training.

    If checkpoints come faster than they are pushed, it skips to the newest. `train()` returns after the last push, which
    is that of the best checkpoint with `load_best_model_at_end`. A wrong setup causes a warning when the training begins.
    A failed push is logged and does not stop the training.

    The arguments are those of `push`. Targets are used only to create the pin.
    """

    def __init__(
        self,
        pin: str,
        *,
        model_id: str | None = None,
        selector: Mapping[str, str] | None = None,
        watch: bool = False,
        until_loaded: bool = False,
        options: Sequence[str] = (),
    ) -> None:
        if not isinstance(options, str) and "--keep-targets" not in options:
            options = [*options, "--keep-targets"]
        self._check = partial(_check_push, pin, model_id, selector, options)
        self._publisher = Publisher(
            partial(
                push, pin=pin, model_id=model_id, selector=selector, watch=watch, until_loaded=until_loaded, options=options
            )
        )
        self._last_step: int | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_hyper_param_search:
            warnings.warn("the checkpoints of a hyperparameter search are not pushed", stacklevel=1)
        elif state.is_world_process_zero:
            self._publisher.close()
            self._last_step = None
            sweep(Path(args.output_dir))
            if getattr(args, "save_strategy", None) == "no":
                warnings.warn('with save_strategy="no", there is no checkpoint to push', stacklevel=1)
            try:
                self._check()
            except MooncakeError as error:
                warnings.warn(f"checkpoints cannot be pushed until this is corrected: {error}", stacklevel=1)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero and not state.is_hyper_param_search:
            self._submit(Path(args.output_dir, f"checkpoint-{state.global_step}"))

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        pushes = state.is_world_process_zero and not state.is_hyper_param_search
        if pushes and args.load_best_model_at_end and state.best_model_checkpoint:
            best = Path(state.best_model_checkpoint)
            if _step(best) != self._last_step:
                self._submit(best)
        self._publisher.close()

    def _submit(self, checkpoint: Path) -> None:
        self._last_step = _step(checkpoint)
        self._publisher.submit(checkpoint, self._last_step)

    def wait(self) -> Pushed | None:
        """Waits for the newest checkpoint's push, and raises its error. `None` if this process has pushed nothing."""
        outcome = self._publisher.join()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


def _step(checkpoint: Path) -> int | None:
    number = checkpoint.name.removeprefix("checkpoint-")
    return int(number) if number.isdecimal() else None
