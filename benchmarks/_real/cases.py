"""The board's cases of real models, and the references that each is set beside.

A case is a model, a line that all members share, and their number. The thin line carries a byte of
each trained weight in a second for every four members, as 1 Gbit/s does for GPT-2. The fast one
has 1 Gbit/s.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from _shared.results import Figures, join_options

MODELS = "transformer", "gru", "lora", "fine-tuning", "resnet", "recommender"
REFERENCES = "epochs", "pooled", "alone"
DEVICE = "cpu"
"""Takes the steps; `--device` replaces it."""
_FAST_BYTES_PER_S = 125e6
_THIN_LEAST_WEIGHTS = 100_000
"""LoRA has fewer. The messages that keep a swarm together would fill a line made to its measure."""


class RealCase(NamedTuple):
    """The `runner` is "gossip" or one of `REFERENCES`; on one machine, the line does not matter."""

    model: str
    line: str
    members: int
    runner: str = "gossip"

    @property
    def name(self) -> str:
        words = self.model, self.line, str(self.members), self.runner
        return "-".join(word for word in words if word not in ("", "gossip"))

    def reference(self, runner: str) -> RealCase:
        return self._replace(runner=runner, line=self.line if runner == "epochs" else "")

    def run(self, seed: int, keys: Sequence[str], rate_factor: float) -> Figures:
        import torch
        from _real import runs
        from _real.models import RECIPES

        torch.set_num_threads(1)
        recipe = RECIPES[self.model]
        recipe = recipe._replace(rate=rate_factor * recipe.rate)
        if not self.line:
            is_pooled = self.runner == "pooled"
            return runs.on_one_machine(recipe, self.members, seed, DEVICE, is_pooled=is_pooled)
        weights = sum(one.numel() for one in recipe.model().parameters() if one.requires_grad)
        thin = max(weights, _THIN_LEAST_WEIGHTS) * self.members / 4
        return runs.in_swarm(
            recipe,
            self.members,
            thin if self.line == "thin" else _FAST_BYTES_PER_S,
            seed,
            DEVICE,
            by_epochs=self.runner == "epochs",
            options=join_options(keys),
        )


GOSSIP = {
    one.name: one
    for members, model, line in product((4, 12), MODELS, ("thin", "fast"))
    for one in [RealCase(model, line, members)]
}
ALL = GOSSIP | {
    one.name: one for case in GOSSIP.values() for one in map(case.reference, REFERENCES)
}
