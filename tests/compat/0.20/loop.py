import sys

import torch
from torch import nn

import p2pfl

KIND, RUN = sys.argv[1:]
torch.manual_seed(0)
X = torch.arange(64.0).reshape(16, 4) / 64
model = nn.Sequential(nn.DataParallel(nn.Linear(4, 2)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
options = {"name": "north", "bind": "127.0.0.1", "mdns": False, "quiet": True}
options |= {"members": 1, "steps": 40} if KIND == "rounds" else {}
with p2pfl.join("stored", model, optimizer, state_dir=f"loops/{KIND}", run=RUN, **options) as swarm:
    for _ in range(40):
        globals()["on_step"](swarm, model)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(X), X[:, :2])
        loss.backward()
        optimizer.step()
        swarm.step(loss)
