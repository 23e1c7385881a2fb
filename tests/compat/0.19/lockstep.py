import torch
from torch import nn

import p2pfl

X = torch.arange(64.0).reshape(16, 4) / 64
model = nn.Linear(4, 2)
with torch.no_grad():
    model.weight.copy_(3 * X[:2] ** 2 + 1)
    model.bias.copy_(X[9, :2] + 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
options = {"name": "north", "bind": "127.0.0.1", "mdns": False, "quiet": True}
options |= {"state_dir": "loops/lockstep", "checkpoint_every_s": 0.1}
with p2pfl.join("stored", model, optimizer, members=1, steps=100, **options) as swarm:
    for _ in range(100):
        globals()["on_step"](swarm, model)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(X), X[:, :2])
        loss.backward()
        optimizer.step()
        swarm.step(loss)
