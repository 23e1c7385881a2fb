"""The program of `own-program` and `shared-wifi`: each device has a few digits, and learns all.

The same function runs on real devices: `python own_program.py 0 2` on one, `1 2` on another.
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.learning.datasets import digits


def train(
    rank: int, world_size: int, rate: float = 0.02, epochs: int = 30, hidden: int = 32
) -> None:
    """Train on the digits of this rank, and report the accuracy on all."""
    x, y, x_test, y_test = map(torch.tensor, (*digits().train, *digits().test))
    mine = y % world_size == rank
    loader = DataLoader(TensorDataset(x[mine], y[mine]), batch_size=16, shuffle=True)
    torch.manual_seed(0)  # the same first weights on every device
    model = nn.Sequential(nn.Linear(64, hidden), nn.ReLU(), nn.Linear(hidden, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(loader))

    with p2pfl.join("digits", model, optimizer, name=f"rank-{rank}") as swarm:
        for epoch in swarm.epochs(epochs, loader, each_step=scheduler, wait_for=world_size):
            for inputs, targets in epoch:
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(inputs), targets)
                loss.backward()
                optimizer.step()
                swarm.step(loss)
            with swarm.mixed():
                swarm.report(accuracy=(model(x_test).argmax(1) == y_test).float().mean())


if __name__ == "__main__":
    train(int(sys.argv[1]), int(sys.argv[2]))
