"""Refuses a model that several processes train together.

DDP and FSDP average gradients only. Weights that a node writes into one rank, from its peers or its
checkpoint, never reach the others, and the ranks drift apart without a word.
"""

from __future__ import annotations

import gc

import torch.distributed
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from p2pfl.errors import ConfigError

_SHARDED = {"FullyShardedDataParallel", "FSDPModule", "DTensor", "FlatParameter"}


def check_single_process(module: nn.Module) -> None:
    """Check that no other rank holds a replica or a shard of this module.

    Raises:
        ConfigError: one does, or FSDP has wrapped it.
    """
    if not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return
    ranks = torch.distributed.get_world_size()
    if ranks > 1 and (_is_sharded(module) or _is_replicated(module)):
        raise ConfigError(
            f"the model is trained by {ranks} processes (DDP or FSDP), and mixed weights would "
            "reach only one; leave the wrapper out and run a node per GPU, each with its own name"
        )
    if _is_sharded(module):
        raise ConfigError(
            "FSDP replaces the model's parameters with shards, so no export would fit it; one "
            "process needs no FSDP, so leave it out"
        )


def _is_sharded(module: nn.Module) -> bool:
    parts = (*module.modules(), *module.parameters())
    return any(kind.__name__ in _SHARDED for part in parts for kind in type(part).__mro__)


def _is_replicated(module: nn.Module) -> bool:
    """Scripts often keep the inner module and pass that, and it does not know of its wrapper."""
    ours = {id(parameter) for parameter in module.parameters()}
    wrappers = [one for one in gc.get_objects() if issubclass(type(one), DistributedDataParallel)]
    return any(id(parameter) in ours for wrapper in wrappers for parameter in wrapper.parameters())
