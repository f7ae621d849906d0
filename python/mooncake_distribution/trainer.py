"""A callback for the `Trainer` of `transformers`."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from . import Pushed, push
from ._publisher import Publisher

__all__ = ["PushCallback"]


class PushCallback(TrainerCallback):  # type: ignore[misc, unused-ignore]
    """Makes each saved checkpoint the pin's next version, without delaying the training.

    If checkpoints come faster than they are pushed, it skips to the newest. `train()` returns after the last push.
    A failed push is logged and does not stop the training. The arguments are those of `push`.
    """

    def __init__(
        self,
        pin: str,
        *,
        model_id: str | None = None,
        selector: Mapping[str, str] | None = None,
        watch: bool = False,
        options: Sequence[str] = (),
    ) -> None:
        self._publisher = Publisher(
            partial(push, pin=pin, model_id=model_id, selector=selector, watch=watch, options=options)
        )

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_hyper_param_search:
            warnings.warn("the checkpoints of a hyperparameter search are not pushed", stacklevel=1)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero and not state.is_hyper_param_search:
            self._publisher.submit(Path(args.output_dir, f"checkpoint-{state.global_step}"))

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._publisher.close()

    def wait(self) -> Pushed | None:
        """Waits for the newest checkpoint's push, and raises its error. `None` if this process has pushed nothing."""
        outcome = self._publisher.join()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome
