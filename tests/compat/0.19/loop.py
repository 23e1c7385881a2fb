import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

KIND = sys.argv[1]
torch.manual_seed(0)
X = torch.arange(64.0).reshape(16, 4) / 64
loader = DataLoader(TensorDataset(X, X[:, :2]), 4)
model = nn.Linear(4, 2)
with torch.no_grad():
    model.weight.copy_(3 * X[:2] ** 2 + 1)
    model.bias.copy_(X[9, :2] + 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
options = {"name": "north", "bind": "127.0.0.1", "mdns": False, "quiet": True}
with p2pfl.join("stored", model, optimizer, state_dir=f"loops/{KIND}", **options) as swarm:
    passes = swarm.epochs(4, loader, wait_for=1) if KIND == "epochs" else [loader] * 4
    for rows in passes:
        for x, y in rows:
            globals()["on_step"](swarm, model)
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            swarm.step(loss)
