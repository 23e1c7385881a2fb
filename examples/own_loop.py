"""An ordinary training loop, joined to a swarm. Each device has some digits, and learns all ten.

python examples/own_loop.py 01234 --wait-for 2     # in one terminal
python examples/own_loop.py 56789 --wait-for 2     # in another; on another device, add --join CODE

To run it again, add --no-resume to begin anew, or --resume to go on.
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.learning.datasets import digits


def train(mine="0123456789", epochs=60, wait_for=None, **options):
    x, y, x_test, y_test = map(torch.tensor, (*digits().train, *digits().test))
    keep = torch.isin(y, torch.tensor([int(digit) for digit in mine]))
    loader = DataLoader(TensorDataset(x[keep], y[keep]), batch_size=16, shuffle=True)
    torch.manual_seed(0)  # the same first weights on every device
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(loader))

    with p2pfl.join("own-loop", model, optimizer, name=f"digits-{mine}", **options) as swarm:
        for epoch in swarm.epochs(epochs, loader, each_step=scheduler, wait_for=wait_for):
            for inputs, targets in epoch:
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(inputs), targets)
                loss.backward()
                optimizer.step()
                swarm.step(loss)
            if (epoch + 1) % 10 == 0 or epoch + 1 == epochs:
                with swarm.mixed():
                    accuracy = (model(x_test).argmax(1) == y_test).float().mean()
                swarm.report(accuracy=accuracy, test_rows=len(y_test))
                print(f"epoch {epoch + 1}: accuracy on all ten digits {accuracy:.3f}", flush=True)
    return model  # the same on every device


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("mine", nargs="?", default="0123456789", help="this device's digits")
    parser.add_argument("--wait-for", type=int, help="devices that begin together")
    parser.add_argument("--join", metavar="CODE", help="from `p2pfl pair` on another device")
    parser.add_argument("--interface", action="append", default=[], help="lo, without a network")
    parser.add_argument("--resume", action=argparse.BooleanOptionalAction, help="the last model")
    torch.set_num_threads(1)  # faster for so small a model
    train(**vars(parser.parse_args()))
