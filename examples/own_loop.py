"""An ordinary training loop, joined to a swarm. Each device has some digits, and learns all ten.

python examples/own_loop.py 01234      # on one device, or in one terminal
python examples/own_loop.py 56789      # on another
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.learning.datasets import digits


def train(mine="0123456789", epochs=2000, **options):
    x, y, x_test, y_test = map(torch.tensor, (*digits().train, *digits().test))
    keep = torch.isin(y, torch.tensor([int(digit) for digit in mine]))
    loader = DataLoader(TensorDataset(x[keep], y[keep]), batch_size=16, shuffle=True)
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    swarm = p2pfl.join("own-loop", model, optimizer, name=f"digits-{mine}", **options)
    for epoch in range(1, epochs + 1):
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            swarm.step(loss)
        if epoch % 50 == 0:
            with swarm.mixed():
                accuracy = (model(x_test).argmax(1) == y_test).float().mean()
            swarm.report(accuracy=accuracy)
            print(f"epoch {epoch}: accuracy on all ten digits {accuracy:.3f}", flush=True)
    swarm.close()  # or at the end of the program


if __name__ == "__main__":
    torch.set_num_threads(1)  # faster for so small a model
    train(*sys.argv[1:2])
