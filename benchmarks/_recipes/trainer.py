"""The script of recipes.py as one writes it with Hugging Face's `Trainer`, for real processes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import cycle
from typing import Any

from _recipes.script import Script
from torch import Tensor
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from p2pfl.integrations.transformers import SwarmCallback

_KEYWORDS = {"epochs": "wait_for", "rounds": "members"}


class _Device(TrainerCallback):
    """Starts the clock, and makes the steps as slow as the case says."""

    def __init__(self, start_clock: Callable[[], None], delay: Callable[[], None]) -> None:
        self._start_clock, self._delay = start_clock, delay

    def on_train_begin(self, *_: Any, **given: Any) -> None:
        self._start_clock()

    def on_pre_optimizer_step(self, *_: Any, **given: Any) -> None:
        self._delay()


def train(
    script: Script,
    runner: str,
    options: Mapping[str, Any],
    start_clock: Callable[[], None],
    delay: Callable[[Tensor, Tensor], None],
) -> None:
    """The trainer's defaults are the recipe's: AdamW, clipping, and a rate that falls linearly."""
    case, model = script.case, script.model.classifier
    batches = list(script.loader)
    rows = [
        {"input_ids": x, "attention_mask": x != model.config.pad_token_id, "labels": y}
        for batch in batches
        for x, y in zip(*batch, strict=True)
    ]
    arguments = TrainingArguments(
        f"{options['state_dir']}-trainer",
        learning_rate=case.rate,
        per_device_train_batch_size=case.batch_size,
        num_train_epochs=case.epochs,
        seed=script.loader.sampler.generator.initial_seed(),
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    spare = cycle(batches)
    callbacks = [_Device(start_clock, lambda: delay(*next(spare)))]
    if runner != "alone":
        together = {_KEYWORDS[runner]: case.devices} if runner in _KEYWORDS else {}
        callbacks.insert(0, SwarmCallback("recipes", **together, **options))
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=callbacks)
    trainer.remove_callback(PrinterCallback)
    trainer.train()
