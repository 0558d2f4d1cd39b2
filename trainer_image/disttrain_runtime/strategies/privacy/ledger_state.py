"""What private training has told so far is part of the model's state: by its lineage every release has a name, and noise of its own."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from typing_extensions import override

from disttrain_contract.strategy import Privacy
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.strategies.parallel.dtensor import get_local_offsets
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.privacy.account import Account, run_name
from disttrain_runtime.strategies.privacy.lineage import KEY, Lineage
from disttrain_runtime.strategies.privacy.noise import noisy
from disttrain_runtime.strategies.replica import Replica


class Spending(Replica):
    """Comes before a way to train."""

    reports_loss = False
    privacy: Privacy
    account: Account
    lineage: Lineage = ()
    """Of the model."""

    def run_name(self, config: WorkerConfig, opening: int) -> str:
        """What decides what a release tells, but for the model that it begins with."""
        return run_name(config, self.device, opening)


class SpendingParts(Spending, ShardedStrategy):
    """Where ranks have parts of a model."""

    @override
    def run_name(self, config: WorkerConfig, opening: int) -> str:
        """Where a model is cut decides the last bits of a step."""
        return f"{super().run_name(config, opening)}/{json.dumps(self.layout(), sort_keys=True)}"

    @override
    def _state(self, told: Any) -> dict[str, Any]:
        return {**super()._state(told), KEY: self.lineage}

    @override
    def load_checkpoint_state(self, whole: Mapping[str, Any]) -> None:
        self.lineage = whole.get(KEY, ())
        super().load_checkpoint_state(whole)

    @override
    def load_shard_state_dict(self, part: Mapping[str, Any]) -> None:
        self.lineage = part.get(KEY, ())
        super().load_shard_state_dict(part)


def hidden(values: Tensor, parameter: nn.Parameter, number: int, std: float, key: bytes) -> Tensor:
    """With noise. `values`: of this rank's part of the model's parameter of this number, whose place in the model decides which noise."""
    (covered,) = noisy([values], std, key + f"/{number}/{get_local_offsets(parameter)}/".encode())
    return covered
