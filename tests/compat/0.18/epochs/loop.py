import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

X = torch.randn(160, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
EPOCHS, RATE = 8, 0.01


def model():
    return nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 2))


def train(on_step, name, **options):
    network = model()
    optimizer = torch.optim.Adam(network.parameters(), lr=RATE)
    half = slice(name == "south", None, 2)
    loader = DataLoader(TensorDataset(X[half], Y[half]), 4)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, EPOCHS * len(loader))
    with p2pfl.join("stored", network, optimizer, name=name, **options) as swarm:
        for epoch in swarm.epochs(EPOCHS, loader, each_step=scheduler, wait_for=2):
            for x, y in epoch:
                on_step(swarm, int(epoch), network, optimizer)
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(network(x), y)
                loss.backward()
                optimizer.step()
                swarm.step(loss)
        accuracy = (network(X).argmax(1) == Y).float().mean().item()
        swarm.report(accuracy=accuracy, test_rows=len(Y))
    return swarm, network
