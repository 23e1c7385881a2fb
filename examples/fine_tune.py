"""Two trainers fine-tune MiniLM together. Each knows three packages of Python, and learns four.

python examples/fine_tune.py email asyncio logging       # on one device, or in one terminal
python examples/fine_tune.py unittest asyncio logging    # on another
"""

import pkgutil
import pydoc
import sys

from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    set_seed,
)

from p2pfl.integrations.transformers import SwarmCallback

BASE = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ["email", "asyncio", "logging", "unittest"]


def sentences(package):
    """The first lines of a package's docstrings."""
    paths = pydoc.locate(package).__path__
    names = [package, *(found.name for found in pkgutil.iter_modules(paths, f"{package}."))]
    modules = [pydoc.locate(name) for name in names if "windows" not in name and "__" not in name]
    things = [(module, thing) for module in modules for thing in vars(module).values()]
    things = [one for module, one in things if getattr(one, "__module__", "") == module.__name__]
    things += [method for one in things if isinstance(one, type) for method in vars(one).values()]
    return sorted({one.__doc__.split("\n")[0] for one in things if callable(one) and one.__doc__})


def train(*mine, steps=60, **options):
    set_seed(0)  # the new head is then the same everywhere, and need not be sent
    tokenizer = AutoTokenizer.from_pretrained(BASE)
    labels = dict(enumerate(PACKAGES))
    model = AutoModelForSequenceClassification.from_pretrained(BASE, id2label=labels)
    own, test = [], []
    for label, package in labels.items():
        rows = [{**tokenizer(text), "labels": label} for text in sentences(package)]
        test += rows[::4]
        own += [row for at, row in enumerate(rows) if at % 4 and package in mine]

    arguments = TrainingArguments(
        max_steps=steps,
        learning_rate=1e-4,
        eval_strategy="steps",
        eval_steps=steps,
        save_strategy="no",
    )
    Trainer(
        model,
        arguments,
        train_dataset=own,
        eval_dataset=test,
        processing_class=tokenizer,
        compute_metrics=lambda got: {"accuracy": (got[0].argmax(1) == got[1]).mean().item()},
        callbacks=[SwarmCallback("fine-tune", name=mine[0], resume=False, **options)],
    ).train()


if __name__ == "__main__":
    train(*sys.argv[1:] or sys.exit(f"name some of {', '.join(PACKAGES)}"), wait_for=2)
