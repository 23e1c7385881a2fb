"""A joined training loop with differential privacy."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from p2pfl.errors import TaskError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.learning.data.data import Data
from p2pfl.learning.data.loader import Loader
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.pytorch.device import Device
from p2pfl.learning.pytorch.private import PrivateBackward
from p2pfl.learning.pytorch.tensors import placement
from p2pfl.learning.task_type import Task
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.timing import Timing
from p2pfl.loop.background.working_copy import Weights


class PrivateLoop(LoopLearner):
    """A joined loop that gets its gradients from here; in gossip, whenever the node asks.

    Args:
        weights, optimizer, timing: see `LoopLearner`.
        module, train, loss: the model, its records and their loss.
        mechanism: adds the noise.

    Raises:
        TaskError: they cannot be trained with privacy.
    """

    def __init__(
        self,
        weights: Weights,
        optimizer: Any,
        module: nn.Module,
        train: Data,
        loss: Any,
        mechanism: Mechanism,
        timing: Timing,
    ) -> None:
        super().__init__(weights, optimizer, 0, timing)
        self.cues = None  # a cycle is one step, and its time may depend on the records
        self._module = module
        self._mechanism = mechanism
        self._task = Task(name="join", model=tuple, train_data=tuple, test_data=tuple, loss=loss)
        self._loader = Loader(train, tuple, "join: data") if isinstance(train, tuple) else train
        self._follow_module()
        mechanism.use(train)
        self.budget, self._has_gradient = mechanism.budget, False
        self.summary += "; private only while the loop changes it by private_backward() alone"
        trained: list[Any] = [p for p in module.parameters() if p.requires_grad]
        self._guards = [p.register_post_accumulate_grad_hook(_refuse_backward) for p in trained]

    def set_gradients(self) -> None:
        """Charge one step, and set the gradients at the model's present weights."""
        if placement(self._module.parameters()) != self._placement:
            self._follow_module()
        self._backward(self._loader)
        self._has_gradient = True

    def count(self, steps: int, loss: Any) -> float:
        """Note a step of a run by epochs, without its loss; raises as `advance`."""
        self._use_gradient()
        return super().count(steps, None)

    def advance(
        self, mixed: GossipState, steps: int, loss: Any, *, ends_cycle: bool = False
    ) -> None:
        """Hand over the step that followed `set_gradients`, which always ends a cycle.

        Raises:
            TaskError: none did.
        """
        self._use_gradient()
        self._steps = 1
        self._hand_over(mixed)

    def _use_gradient(self) -> None:
        if not self._has_gradient:
            raise TaskError(
                "with privacy, each swarm.step() must follow a swarm.private_backward()"
            )
        self._has_gradient = False

    def flush(self, mixed: GossipState, timeout_s: float) -> bool:
        """Note the private values; no step is left to hand over."""
        self._capture(is_thorough=True)
        return True

    def close(self) -> None:
        """Release the node's thread, and allow ordinary training again."""
        super().close()
        for guard in self._guards:
            guard.remove()

    def _follow_module(self) -> None:
        """Compute where the model is now; anywhere else, every record would fail and count as 0."""
        module = self._module
        device = Device(module, str(next(module.parameters()).device), "float32")
        self._backward = PrivateBackward(self._task, module, device, self._mechanism, self._loader)
        self._placement = placement(module.parameters())


def _refuse_backward(parameter: Tensor) -> None:
    parameter.grad = None
    raise TaskError("backward() is not private; call swarm.private_backward() in its place")
