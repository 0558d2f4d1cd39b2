"""What replicas of several ranks tell each other while they train alone, part by part: the interface between `apart` and a method.

Each rank talks with those that hold the same part of the model, one in every replica. The ranks of a replica say the same at the same
step, so what several of them hold alike stays alike.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_contract.strategy import DEFAULT_GLOBAL_SYNC_STEPS, StrategyConfig, Synchronization
from disttrain_runtime.distributed.group import Group


@dataclass(frozen=True, slots=True)
class Part:
    """What a rank holds, and who else is concerned."""

    live: Sequence[Tensor]
    """Its parameters: they train."""
    names: Mapping[Tensor, str]
    """The first of them: those of which nobody else in this replica has the same, by name. Compression would make of the others something else on
    each of their ranks."""
    device: torch.device
    twins: dist.ProcessGroup
    """The ranks that hold the same, one in each replica."""
    anywhere: Callable[[bool], bool]
    """Whether it is so on any rank of this replica. A collective among them."""
    squares: Callable[[Sequence[Tensor]], Tensor]
    """Their sum over this replica's whole model, of a value for each of `live`. A collective among them."""


class Talk(ABC):
    """Of one cut of the model, in one group."""

    default_every: ClassVar[int]
    """Steps between exchanges if the job does not say."""

    def __init__(self, config: StrategyConfig, part: Part) -> None:
        self.part, self.every = part, config.synchronization.every_steps or self.default_every

    @classmethod
    def meets_every(cls, chosen: Synchronization, replicas: int) -> int:
        """Steps between two meetings of so many replicas."""
        return chosen.global_sync_every_steps or DEFAULT_GLOBAL_SYNC_STEPS

    def begin(self) -> None:  # noqa: B027 - some remember nothing
        """All replicas are alike: they have just met, or loaded the same."""

    def move(self, update: Callable[[], None], share: float) -> None:
        """Take the step that the gradients say. `share`: of the global batch's samples, what this replica has trained on."""
        update()

    @abstractmethod
    def exchange(self, finished: int, counted: float) -> None:
        """Behind so many steps, between two meetings. `counted`: what this replica has trained on in the last one."""

    @abstractmethod
    def agree(self, finished: int, counted: float) -> Sequence[Tensor]:
        """The same at a meeting: what the live parameters become, with the same bits in all replicas. A collective."""

    def metrics(self, group: Group) -> Mapping[str, float]:
        """What this method measures of itself; see `Strategy.metrics`."""
        return {}


def total(counted: Sequence[float], ranks: dist.ProcessGroup | None, device: torch.device) -> list[float]:
    """Of each number, over these ranks; None: all. A collective."""
    told = torch.tensor(counted, dtype=torch.float64, device=device)
    dist.all_reduce(told, group=ranks)
    found: list[float] = told.tolist()
    return found
