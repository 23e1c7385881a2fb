"""A script by steps, with a rate by hand and a best checkpoint. All devices save the same file.

python examples/by_steps.py 01234 --wait-for 2     # on one device, or in one terminal
python examples/by_steps.py 56789 --wait-for 2     # on another

To run it again, add --no-resume to begin anew, or --resume to go on.
"""

import argparse
import math

import torch
from torch import nn

import p2pfl
from p2pfl.learning.datasets import digits


def rows_of(split, mine):
    x, y = map(torch.tensor, split)
    keep = torch.isin(y, torch.tensor([int(digit) for digit in mine]))
    return x[keep], y[keep]


def train(mine="0123456789", steps=3000, every=250, wait_for=None, **options):
    (x, y), (x_held, y_held) = rows_of(digits().train, mine), rows_of(digits().test, mine)
    torch.manual_seed(0)  # the same first weights on every device
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    name, best = f"digits-{mine}", 0.0

    with p2pfl.join("by-steps", model, optimizer, name=name, samples=len(y), **options) as swarm:
        for step in swarm.steps(steps, every=every, wait_for=wait_for):
            optimizer.param_groups[0]["lr"] = 0.01 * (1 + math.cos(math.pi * step / steps))
            batch = torch.randint(len(y), (16,))
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            loss.backward()
            optimizer.step()
            swarm.step(loss)
            if step % every == 0 or step == steps - 1:
                with swarm.together(), torch.no_grad():
                    own = (model(x_held).argmax(1) == y_held).float().mean()
                    accuracy = swarm.mean(own, rows=len(y_held))
                    if swarm.is_best(accuracy, "max"):
                        best = accuracy
                        torch.save(model.state_dict(), f"best-{mine}.pt")
                print(f"step {step}: accuracy {own:.3f} here, {accuracy:.3f} in all", flush=True)
    return best


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("mine", nargs="?", default="0123456789", help="this device's digits")
    parser.add_argument("--wait-for", type=int, help="devices that begin together")
    parser.add_argument("--interface", action="append", default=[], help="lo, without a network")
    parser.add_argument("--resume", action=argparse.BooleanOptionalAction, help="the last model")
    torch.set_num_threads(1)  # faster for so small a model
    train(**vars(parser.parse_args()))
