"""A callback for the `Trainer` of `transformers`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
        def publish(path: Path, base: Path | None) -> Pushed:
            return push(
                path, pin=pin, base_dir=base, model_id=model_id, selector=selector, watch=watch, options=options
            )

        self._publisher = Publisher(publish)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero:
            self._publisher.submit(Path(args.output_dir, f"checkpoint-{state.global_step}"))

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._publisher.close()

    def wait(self) -> Pushed | None:
        """Waits for the newest checkpoint's push, and raises its error. `None` if this process has pushed nothing."""
        outcome = self._publisher.join()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome
