"""What is read from the optimizer of a joined loop."""

import pytest
import torch
from torch.optim import lr_scheduler

from p2pfl.loop.optimizers import peak_learning_rate

SCHEDULERS = {
    "none": lambda optimizer: None,
    "warm-up": lambda optimizer: lr_scheduler.LinearLR(optimizer, 0.01),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=100),
    "plateau": lr_scheduler.ReduceLROnPlateau,
}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_the_peak_rate_is_known_after_a_resume_at_a_lower_one(name):
    stopped, resumed = (torch.optim.AdamW([torch.nn.Parameter(torch.ones(1))], 0.1) for _ in "ab")
    SCHEDULERS[name](stopped)
    stopped.param_groups[0]["lr"] = 0.001
    resumed.load_state_dict(stopped.state_dict())
    assert peak_learning_rate(resumed) == pytest.approx(0.1)


def test_a_default_rate_that_groups_override_is_no_peak():
    groups = [{"params": [torch.nn.Parameter(torch.ones(1))], "lr": rate} for rate in (1e-5, 1e-4)]
    assert peak_learning_rate(torch.optim.AdamW(groups)) == 0
