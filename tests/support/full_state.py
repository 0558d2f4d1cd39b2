"""Collects the model of a strategy on rank zero, so that tests can compare it with an unsharded one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from disttrain_runtime.distributed.state_transfer import recv_state, send_state
from disttrain_runtime.task.checkpoint.slices import merge_shards
from disttrain_runtime.task.strategies.strategy import Strategy


def gather_full_state(strategy: Strategy) -> Mapping[str, Any]:
    """Return `{"model": state dict of the unsharded model}` on rank zero, and nothing elsewhere. Collective."""
    group = strategy.group
    if not strategy.is_sharded:
        return {"model": strategy.state_dict()["model"]} if group.is_rank_zero else {}
    local = strategy._to_checkpoint(strategy.state_dict())["model"] if group.rank < strategy.num_shards else {}
    if not group.is_rank_zero:
        send_state({"model": local}, group, 0)
        return {}
    shards = [{"model": local}, *(recv_state(group, rank) for rank in range(1, group.world_size))]
    model = merge_shards(shards)["model"]
    return {"model": {name: model[name] for name in strategy._state_names}}
