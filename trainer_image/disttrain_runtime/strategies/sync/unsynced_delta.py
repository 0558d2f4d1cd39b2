"""What a replica of several ranks has learnt in fragments whose turn it was not: diLoCo's `fragments` where no rank has the whole model.

At a meeting the model is the common one: that is saved, evaluated and given to others. What the replica has beyond it is laid aside, and goes on
with the next step. It is the replica's own, and takes all of its ranks: if one of them is new, all begin at the common model, as the
replacement of a rank with a whole model does; and so do all replicas in a group of another size.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.distributed.buckets import Samples

_WHOSE, _COUNTED, _VALUES = "whose", "counted", "values"


class Untold:
    """Of one rank's part, in one group."""

    def __init__(self, fragments: Sequence[Sequence[str]], whose: str) -> None:
        """`fragments`: names of parameters, also of those that are elsewhere. `whose`: which part of which replica this is, in what kind of group."""
        self.fragments, self._whose = fragments, f"{whose} in {len(fragments)}"
        self.samples = [Samples() for _ in fragments]
        """Of each: those since it was exchanged."""
        self._values: Mapping[str, Tensor] = {}

    def __bool__(self) -> bool:
        return len(self.fragments) > 1

    def count(self, own: float, total: float) -> None:
        """What this replica and all have trained on since the last meeting."""
        for samples in self.samples:
            samples.add(own, total)

    def part(self, fragment: int, live: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """What is here of a fragment."""
        return {name: live[name] for name in self.fragments[fragment] if name in live}

    @torch.no_grad()
    def lay_aside(self, live: Mapping[str, Tensor], common: Mapping[str, Tensor], due: Collection[int]) -> None:
        """At a meeting: these fragments are told, and parameters of the others become the common model's."""
        self.samples = [Samples() if f in due else samples for f, samples in enumerate(self.samples)]
        rest = [self.part(f, live) for f in range(len(self.fragments)) if f not in due]
        self._values = {name: value.clone() for part in rest for name, value in part.items()}
        for name in self._values:
            live[name].copy_(common[name])

    @torch.no_grad()
    def go_on(self, live: Mapping[str, Tensor]) -> None:
        """Before the next step: they are the replica's again."""
        for name, value in self._values.items():
            live[name].copy_(value)
        self._values = {}

    def state_dict(self) -> dict[str, Any]:
        """At a meeting."""
        counted = [[s.own, s.total] for s in self.samples]
        return {_WHOSE: self._whose, _COUNTED: counted, _VALUES: self._values} if self else {}

    def fits(self, state: Mapping[str, Any]) -> bool:
        """Whether it is of this very part."""
        return state.get(_WHOSE) == self._whose

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from there."""
        self.samples, self._values = [Samples(*counts) for counts in state[_COUNTED]], state[_VALUES]
