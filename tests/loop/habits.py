"""What programs do to a model or an optimizer in mid-run, and a small loop that does it."""

import copy

import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

from tests.loop.programs import join, meet

ITEMS = torch.arange(24)
LABELS = ITEMS % 6
RATE = 0.02


class Run:
    """Learns a label for each of its items.

    Attributes:
        after_steps: are called between the optimizer's step and the swarm's.
    """

    def __init__(self, items=ITEMS, rate=RATE, seed=0):
        torch.manual_seed(0)
        self.model = nn.Sequential(
            nn.Embedding(24, 8), nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 6)
        )
        self.optimizer = torch.optim.Adam(self.model.parameters(), rate)
        self.first = copy.deepcopy(self.model.state_dict())
        self.items, self.draws = items, torch.Generator().manual_seed(seed)
        self.after_steps = []
        self.swarm = None

    def join(self, peers=1, **options):
        self.swarm = join(self.model, self.optimizer, **options)
        meet(self.swarm, peers)
        return self.swarm

    def backward(self):
        items = self.items[torch.randint(len(self.items), (16,), generator=self.draws)]
        self.model.zero_grad()
        loss = nn.functional.cross_entropy(self.model(items), LABELS[items])
        loss.backward()
        return loss

    def step(self):
        loss = self.backward()
        self.optimizer.step()
        return loss

    def train(self, steps):
        for _ in range(steps):
            loss = self.step()
            for call in self.after_steps:
                call()
            if self.swarm:
                self.swarm.step(loss)

    def size(self):
        return float(nn.utils.parameters_to_vector(self.model.parameters()).detach().norm())

    def accuracy(self):
        return float((self.model(ITEMS).argmax(1) == LABELS).float().mean())


def prunes(run):
    prune.custom_from_mask(run.model[1], "weight", torch.arange(96).view(12, 8) % 5 > 0)


def bounds_the_spectrum(run):
    nn.utils.spectral_norm(run.model[3])


def splits_a_weight(run):
    parametrizations.weight_norm(run.model[0])


def takes_sgd(run):
    run.optimizer = torch.optim.SGD(run.model.parameters(), 0.2, momentum=0.5)


def decays_and_takes_another_adam(run):
    run.optimizer.param_groups[0]["lr"] = 0
    run.optimizer = torch.optim.AdamW(run.model.parameters(), RATE)


def lowers_the_rate(run):
    run.optimizer.param_groups[0]["lr"] /= 3


def freezes_a_layer(run):
    run.model[1].requires_grad_(False)


def limits_the_rows(run):
    run.model[0].max_norm = 1.0


def normalises_the_rows(run):
    rows = run.model[0].weight
    run.after_steps.append(lambda: rows.data.div_(rows.data.norm(dim=1, keepdim=True)))


def clamps(run):
    run.after_steps.append(lambda: [p.data.clamp_(-0.8, 0.8) for p in run.model.parameters()])


def rolls_back(run):
    run.model.load_state_dict(run.first, strict=False)


def uses_a_closure(run):
    run.step = lambda: run.optimizer.step(closure=run.backward)


def evaluates(run):
    if run.swarm:
        with run.swarm.mixed():
            run.accuracy()


HABITS = [
    prunes,
    bounds_the_spectrum,
    splits_a_weight,
    takes_sgd,
    decays_and_takes_another_adam,
    lowers_the_rate,
    freezes_a_layer,
    limits_the_rows,
    normalises_the_rows,
    clamps,
    rolls_back,
    uses_a_closure,
    evaluates,
]
