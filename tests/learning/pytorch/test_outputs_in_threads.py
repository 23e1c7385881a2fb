"""Members that join in threads of one process leave torch's global settings as they were."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch

from p2pfl.learning.pytorch.outputs import _plain_float32


@pytest.mark.slow
def test_the_compiler_and_onednn_are_off_until_the_last_of_two_probes_ends(monkeypatch):
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", True)
    compiled = torch.compile(lambda x: x + torch.compiler.is_compiling(), backend="eager")

    def are_on():
        return bool(compiled(torch.zeros(1))), torch.backends.mkldnn.enabled

    first, second = ExitStack(), ExitStack()
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        one.submit(first.enter_context, _plain_float32()).result()
        other.submit(second.enter_context, _plain_float32()).result()
        one.submit(first.close).result()
        meanwhile = are_on()
        other.submit(second.close).result()
    assert (meanwhile, are_on()) == ((False, False), (True, True))
