"""What a reader of the manual supplies around a listing that shows only a part of a script."""

import re
from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl

torch = pytest.importorskip("torch")

X = torch.randn(800, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


class Reader:
    """One member with a linear model, and its own part of the rows."""

    def __init__(self, rank, members):
        torch.manual_seed(0)
        self.rank, self.saved = rank, []
        self.x, self.y = X[rank::members], Y[rank::members]
        self.model = torch.nn.Linear(4, 2)
        torch.nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.3)
        rows = torch.utils.data.TensorDataset(self.x, self.y)
        self.loader = torch.utils.data.DataLoader(rows, 100)

    def accuracy(self):
        return (self.model(X).argmax(1) == Y).float().mean().item()

    def loss(self, x=X, y=Y):
        return torch.nn.functional.cross_entropy(self.model(x), y)

    def join(self, *arguments, **options):
        if "privacy" in options:  # each has its own budgets, and gossip need not take three hours
            own = {"directory": f"budget-{self.rank}", "hours": 0}
            options["privacy"] = options["privacy"] | own
        self.swarm = p2pfl.join(*arguments, name=f"n{self.rank}", quiet=True, **options)
        return self.swarm

    def run(self, listing, **more):
        """Execute the listing, with a training step in place of a line that has only `...`."""

        def own_step():
            names["optimizer"].zero_grad()
            names["loss"] = self.loss(names["x"], names["y"])
            names["loss"].backward()
            if not re.search(r"^ *optimizer.step\(\)", listing, re.MULTILINE):
                self.optimizer.step()

        names = vars(self) | {
            "p2pfl": SimpleNamespace(join=self.join),
            "torch": SimpleNamespace(save=lambda *_: self.saved.append(self.accuracy())),
            "engine": self,
            "Trainer": self.trainer,
            "scheduler": torch.optim.lr_scheduler.StepLR(self.optimizer, 20),
            "own_step": own_step,
            "set_rate": lambda step: None,
            "validate": lambda model: self.loss().item(),
            "held_out": Y,
            "x_val": X,
            "y_val": Y,
            "best": np.inf,
            "np": np,
        }
        if "model.fit(" in listing:
            names["model"] = LikeKeras(self)
        names |= more
        exec(re.sub(r"^( +)\.\.\.", r"\1own_step()", listing, flags=re.MULTILINE), names)
        return names

    def make_private_with_epsilon(self, _, **plan):
        engine = pytest.importorskip("opacus").PrivacyEngine(accountant="rdp")
        parts = {"module": self.model, "optimizer": self.optimizer, "data_loader": self.loader}
        return engine.make_private_with_epsilon(**parts, **plan, target_delta=1e-5, max_grad_norm=1)

    def trainer(self, _, callbacks):
        from transformers import Trainer, TrainingArguments

        settings = TrainingArguments(
            f"out-{self.rank}",
            per_device_train_batch_size=100,
            learning_rate=0.1,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            remove_unused_columns=False,
        )
        rows = [{"x": x, "y": y} for x, y in self.loader.dataset]
        trainer = Trainer(self.model, settings, train_dataset=rows, callbacks=callbacks)
        trainer.compute_loss = lambda model, batch, **_: self.loss(**batch)
        return trainer


class LikeKeras:
    """The reader's model behind the methods of Keras, which only the extended tests install."""

    def __init__(self, reader):
        self.reader = reader

    @property
    def weights(self):
        return [one.detach().numpy().copy() for one in self.reader.model.parameters()]

    def set_weights(self, arrays):
        for one, array in zip(self.reader.model.parameters(), arrays, strict=True):
            one.data = torch.tensor(array)

    def fit(self, x, y, **_):
        self.reader.optimizer.zero_grad()
        self.reader.loss(x, y).backward()
        self.reader.optimizer.step()

    def evaluate(self, x, y, **_):
        return {"loss": self.reader.loss(x, y).item()}

    def save_weights(self, path):
        self.reader.saved.append(self.reader.accuracy())
