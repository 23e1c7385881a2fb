"""One small training under both trainers, which remembers what has happened in it."""

import math
import warnings
from dataclasses import dataclass, field
from importlib import import_module

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

ROWS, EPOCHS, EPOCH_STEPS = 22, 4, 6
"""Eleven batches of two rows, of which two make a step."""
STEPS = EPOCHS * EPOCH_STEPS
PLATEAU = {"factor": 0.5, "patience": 0, "threshold": 0.9}
"""Every score but the first halves the rate."""


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 8), nn.Dropout(0.2), nn.Linear(8, 1))

    def forward(self, x, labels):
        guess = self.layers(x)[:, 0]
        return {"loss": (guess - labels).square().mean(), "logits": guess}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


@dataclass
class Fit:
    """Call it to train; without `joins` it is the plain trainer.

    Attributes:
        options: are the trainer's, and `joins` the callback's.
        fails_at, resumes: own steps, at which Ctrl-C comes, and of the checkpoint to begin with.
        rows, offset: how many it trains on, and what is added to their labels.
        rates, epochs: of each step, and of each evaluation.
        scores: the loss of each evaluation, as a callback sees it.
    """

    library: str
    folder: object
    joins: dict | None = None
    options: dict = field(default_factory=dict)
    is_stream: bool = False
    fails_at: int | None = None
    resumes: int | None = None
    rows: int = ROWS
    offset: float = 0.0
    test_rows: int = 6

    def __call__(self):
        pytest.importorskip(self.library, reason=f"{self.library} is not installed")
        self.rates, self.epochs, self.scores, self.callbacks = [], [], [], []
        if self.joins is not None:
            make = import_module(f"p2pfl.integrations.{self.library}").SwarmCallback
            self.callbacks = [make("loop", **{"name": "any", "quiet": True} | self.joins)]
        torch.manual_seed(0)
        rows = [{"x": x, "labels": x.sum() + self.offset} for x in torch.randn(self.rows, 3)]
        try:
            getattr(self, self.library)(
                Stream(rows) if self.is_stream else rows, rows[: self.test_rows]
            )
        except KeyboardInterrupt, InterruptedError:
            self.swarm.close()
        return self

    @property
    def swarm(self):
        return self.callbacks[0].swarm

    @property
    def weights(self):
        return {name: one.tolist() for name, one in self.model.state_dict().items()}

    def saved(self, step):
        if self.library == "lightning":
            tensors = torch.load(self.checkpoint(step))["state_dict"]
        else:
            from safetensors.torch import load_file

            tensors = load_file(f"{self.checkpoint(step)}/model.safetensors")
        return {name: one.tolist() for name, one in tensors.items()}

    def checkpoint(self, step):
        name = f"step={step}.ckpt" if self.library == "lightning" else f"checkpoint-{step}"
        return step and str(self.folder / name)

    def transformers(self, train, test):
        import transformers

        fit = self

        class Watch(transformers.TrainerCallback):
            def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
                if state.global_step == fit.fails_at:
                    raise KeyboardInterrupt
                fit.rates.append(optimizer.param_groups[0]["lr"])

            def on_evaluate(self, args, state, control, metrics, **_):
                fit.epochs.append(state.epoch)
                fit.scores.append(metrics["eval_loss"])

        usual = {
            "num_train_epochs": EPOCHS,
            "per_device_train_batch_size": 2,
            "gradient_accumulation_steps": 2,
            "learning_rate": 0.01,
            "warmup_steps": 2,
            "eval_strategy": "epoch",
            "save_strategy": "epoch",
            "logging_steps": 0.25,
            "use_cpu": True,
            "report_to": [],
            "disable_tqdm": True,
        }
        options, self.model = usual | self.options, Net()
        callbacks = [Watch(), *options.pop("callbacks", ()), *self.callbacks]
        arguments = transformers.TrainingArguments(self.folder, **options)
        self.trainer = transformers.Trainer(
            self.model, arguments, train_dataset=train, eval_dataset=test, callbacks=callbacks
        )
        self.trainer.train(self.checkpoint(self.resumes))
        self.steps = self.trainer.state.global_step

    def lightning(self, train, test):
        warnings.filterwarnings("ignore", module="lightning")  # its advice and deprecations
        import lightning

        fit, schedulers = self, torch.optim.lr_scheduler
        options = {"max_epochs": EPOCHS, "accumulate_grad_batches": 2} | self.options
        interval, shuffle = options.pop("interval", "step"), options.pop("shuffle", True)
        plateau = options.pop("plateau", None)

        class Module(Net, lightning.LightningModule):
            def training_step(self, batch):
                loss = self(**batch)["loss"]
                self.log("train_loss", loss, on_epoch=True, batch_size=2)
                return loss

            def on_before_optimizer_step(self, optimizer):
                if self.global_step == fit.fails_at:
                    raise InterruptedError  # Lightning's handler of Ctrl-C needs the main thread
                fit.rates.append(optimizer.param_groups[0]["lr"])

            def validation_step(self, batch):
                self.log("val_loss", self(**batch)["loss"], batch_size=6)
                fit.epochs.append(self.current_epoch + 1)

            def on_validation_end(self):
                fit.scores.append(self.trainer.callback_metrics["val_loss"].item())

            def configure_optimizers(self):
                optimizer = torch.optim.AdamW(self.parameters(), 0.01)
                if plateau is not None:
                    scheduler = schedulers.ReduceLROnPlateau(optimizer, **PLATEAU)
                    return [optimizer], [{"scheduler": scheduler, "monitor": "val_loss"} | plateau]
                if interval == "step":
                    steps = self.trainer.estimated_stepping_batches
                    steps = steps if 0 < steps < math.inf else STEPS
                    scheduler = schedulers.OneCycleLR(optimizer, 0.01, steps)
                else:
                    scheduler = schedulers.ExponentialLR(optimizer, 0.5)
                return [optimizer], [{"scheduler": scheduler, "interval": interval}]

        saver = lightning.pytorch.callbacks.ModelCheckpoint(self.folder, "{step}", save_top_k=-1)
        callbacks = [saver, *options.pop("callbacks", ()), *self.callbacks]
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        self.model = Module()
        self.trainer = lightning.Trainer(
            accelerator="cpu", callbacks=callbacks, num_sanity_val_steps=0, **quiet | options
        )
        loaders = DataLoader(train, 2, shuffle and not self.is_stream), DataLoader(test, 6)
        self.trainer.fit(self.model, *loaders, ckpt_path=self.checkpoint(self.resumes))
        self.steps = self.trainer.global_step
