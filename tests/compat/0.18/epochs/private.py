import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

X = torch.randn(800, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
EPOCHS, STEPS, EPSILON = 8, 40, 8


def with_a_budget(on_step, name, state_dir, **options):
    network, half = nn.Linear(4, 2), slice(name == "south", None, 2)
    optimizer = torch.optim.SGD(network.parameters(), lr=1.0)
    privacy = {"epsilon": EPSILON, "steps": STEPS, "data": name, "directory": f"{state_dir}-budget"}
    options |= {"name": name, "state_dir": state_dir, "data": (X[half], Y[half])}
    with p2pfl.join("stored", network, optimizer, privacy=privacy, **options) as swarm:
        for epoch in swarm.epochs(EPOCHS, wait_for=2):
            for _ in epoch:
                swarm.private_backward()
                optimizer.step()
                swarm.step()
                on_step(swarm, int(epoch), network, optimizer)
    return swarm, network


def with_opacus(on_step, name, **options):
    from opacus import PrivacyEngine

    network, half = nn.Linear(4, 2), slice(name == "south", None, 2)
    _, optimizer, loader = PrivacyEngine().make_private(
        module=network,
        optimizer=torch.optim.SGD(network.parameters(), lr=1.0),
        data_loader=DataLoader(TensorDataset(X[half], Y[half]), 80),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
    )
    with p2pfl.join("stored", network, optimizer, name=name, **options) as swarm:
        for epoch in swarm.epochs(EPOCHS, loader, wait_for=2):
            for x, y in epoch:
                optimizer.zero_grad()
                nn.functional.cross_entropy(network(x), y).backward()
                optimizer.step()
                swarm.step()
                on_step(swarm, int(epoch), network, optimizer)
    return swarm, network
