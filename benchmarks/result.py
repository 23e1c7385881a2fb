"""Two processes fine-tune MiniLM under `Trainer` on different classes, and do not end together.

python benchmarks/result.py                  both runs; downloads the model, 90 MB
python benchmarks/result.py apart            one of them

together    the reference: both take all their steps
apart       anna is killed and resumes from the trainer's checkpoint; ben ends early

It prints the accuracy on each class of what `Trainer.save_model` and `p2pfl export` have saved, and
exits with 1 if one of those models does not know a class.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import tempfile
import time
import uuid
from dataclasses import dataclass
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.utils import logging

from p2pfl.integrations.transformers import SwarmCallback
from p2pfl.storage.export import export

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
WORDS = {
    "food": "bread soup cheese pasta salad rice cake pizza butter stew noodles pie",
    "sport": "tennis soccer golf boxing hockey rugby skiing baseball rowing cricket judo cycling",
    "weather": "rain snow fog thunder wind hail frost sunshine drizzle storms clouds humidity",
    "music": "piano jazz violin opera drums guitar choirs blues trumpet cello melodies flute",
}
TRAINED_WORDS = 8
"""Of each class; the test texts have the others too, in other sentences."""
TRAIN_TEXTS = ("we talked about {}", "a story on {}", "{} is in the news", "they wrote of {}")
TEST_TEXTS = ("tell me more about {}", "she asked about {} today")
CLASSES = {"anna": (0, 1), "ben": (2, 3)}
STEPS = 40
SAVE_EVERY = 8
KILLED_AT = 18
EARLY_END = 28
KNOWN = 0.5
"""The accuracy on a class from which a model knows it; guessing gives 0.25."""
WAIT_S = 600.0

FORK = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class Part:
    """One process of a run; it waits for its peer before the step after each of `meets_at`."""

    name: str
    ends_at: int = STEPS
    meets_at: tuple[int, ...] = (0,)
    is_killed: bool = False
    resumes: bool = False


class Script(TrainerCallback):
    """Plays a part."""

    def __init__(self, part: Part, joined: SwarmCallback, is_back: Event) -> None:
        self._part = part
        self._joined = joined
        self._is_back = is_back

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._part.is_killed and state.global_step == KILLED_AT:
            os.kill(os.getpid(), signal.SIGKILL)
        if state.global_step not in self._part.meets_at:
            return
        if self._part.resumes:
            self._is_back.set()
        elif state.global_step:
            self._is_back.wait(WAIT_S)
        deadline = time.monotonic() + WAIT_S
        while not self._has_peer() and time.monotonic() < deadline:
            FORK.Event().wait(0.1)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == self._part.ends_at:
            control.should_training_stop = True

    def _has_peer(self) -> bool:
        assert self._joined.swarm is not None
        return any(member["status"] == "alive" for member in self._joined.swarm.status()["members"])


def samples(texts: tuple[str, ...], labels: tuple[int, ...], words: int | None) -> list[Any]:
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    return [
        {**tokenizer(text.format(word), padding="max_length", max_length=12), "labels": label}
        for label in labels
        for word in list(WORDS.values())[label].split()[:words]
        for text in texts
    ]


def new_model(source: str | Path = MODEL) -> Any:
    return AutoModelForSequenceClassification.from_pretrained(
        source, id2label=dict(enumerate(WORDS))
    )


def train(part: Part, folder: Path, swarm: str, is_back: Event) -> None:
    torch.manual_seed(CLASSES[part.name][0])
    home = folder / part.name
    local = {"interfaces": ["lo"], "bind": "127.0.0.1", "quiet": True}
    joined = SwarmCallback(swarm, name=part.name, state_dir=home / "state", **local)
    arguments = TrainingArguments(
        str(home / "out"),
        max_steps=STEPS,
        save_steps=SAVE_EVERY,
        save_total_limit=1,
        learning_rate=1e-4,
        lr_scheduler_type="constant",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    data = samples(TRAIN_TEXTS, CLASSES[part.name], TRAINED_WORDS)
    callbacks = [Script(part, joined, is_back), joined]
    trainer = Trainer(new_model(), arguments, train_dataset=data, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=part.resumes)
    trainer.save_model(str(home / "final"))


def play(folder: Path, *, is_apart: bool) -> None:
    swarm = f"result-{uuid.uuid4().hex[:8]}"
    is_back = FORK.Event()

    def start(part: Part) -> Any:
        process = FORK.Process(target=train, args=(part, folder, swarm, is_back), daemon=True)
        process.start()
        return process

    anna = start(Part("anna", is_killed=is_apart))
    ben = start(Part("ben", EARLY_END, (0, KILLED_AT + 4)) if is_apart else Part("ben"))
    if is_apart:
        anna.join()
        anna = start(Part("anna", meets_at=(KILLED_AT // SAVE_EVERY * SAVE_EVERY,), resumes=True))
    for process in (anna, ben):
        process.join()
        if process.exitcode:
            sys.exit(f"a trainer has failed with exit code {process.exitcode}")


@torch.no_grad()
def accuracies(model: Any) -> list[float]:
    found = []
    for label in range(len(WORDS)):
        rows = samples(TEST_TEXTS, (label,), None)
        batch = {key: torch.tensor([row[key] for row in rows]) for key in rows[0]}
        found.append(float((model.eval()(**batch).logits.argmax(1) == label).float().mean()))
    return found


def report(run: str, folder: Path) -> bool:
    """Print a run's figures; return whether all its results know all classes."""
    knows_all = True
    for name in CLASSES:
        model = new_model(folder / name / "final")
        rows = {"save_model": accuracies(model)}
        for what, choice in (("export", None), ("export --model latest", "latest")):
            out = folder / "export.safetensors"
            export(folder / name / "state", out, model=choice, overwrite=True)
            model.load_state_dict(load_file(out))
            rows[what] = accuracies(model)
        for what, found in rows.items():
            by_class = "  ".join(f"{c} {a:.2f}" for c, a in zip(WORDS, found, strict=True))
            print(f"{run:9}{name:5}{what:22}{sum(found) / len(found):.3f}   {by_class}", flush=True)
        knows_all &= min(*rows["save_model"], *rows["export"]) >= KNOWN
    return knows_all


def main() -> None:
    torch.set_num_threads(1)
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    runs = sys.argv[1:] or ["together", "apart"]
    if not set(runs) <= {"together", "apart"}:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as scratch:
        for run in runs:
            play(Path(scratch) / run, is_apart=run == "apart")
        verdicts = [report(run, Path(scratch) / run) for run in runs]
    sys.exit(not all(verdicts))


if __name__ == "__main__":
    main()
