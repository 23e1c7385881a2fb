import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

Y = torch.arange(640) % 4
X = 4 * torch.eye(4)[Y] + torch.randn(640, 4, generator=torch.Generator().manual_seed(0))
EPOCHS = 10


def train(on_step, name, **options):
    network = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 4))
    optimizer = torch.optim.SGD(network.parameters(), lr=0.05)
    own = Y < 2 if name == "north" else Y >= 2
    loader = DataLoader(TensorDataset(X[own], Y[own]), 16)
    with p2pfl.join("stored", network, optimizer, name=name, **options) as swarm:
        for epoch in swarm.epochs(EPOCHS, loader, wait_for=2):
            network.train()
            for x, y in epoch:
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(network(x), y)
                on_step(swarm, int(epoch), network, optimizer)
                loss.backward()
                optimizer.step()
                swarm.step(loss)
        accuracy = (network.eval()(X).argmax(1) == Y).float().mean().item()
        swarm.report(accuracy=accuracy, test_rows=len(Y))
    return swarm, network
