"""`DamageDetector`: checks one rank's values in each review, and describes the damage that any rank has found.

Only the description gathers a record from each rank, so the cost of a healthy review does not grow with their number.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from disttrain_contract.compat import IntEnum
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_SUSPECTS, Finding
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.client import SessionClient
from disttrain_runtime.recovery.damage.suspects import Vote, find_minority, find_nan_origin
from disttrain_runtime.recovery.damage.trace import GradientTrace
from disttrain_runtime.recovery.damage.values import ValueCheck
from disttrain_runtime.recovery.sync.comparison import start_comparison
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.serialization.digests import compute_checksums, summarize_names
from disttrain_runtime.serialization.non_finite import ValueClass
from disttrain_runtime.serialization.parts import list_dense_parts


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankDamage:
    """One rank's evidence about the origin of a NaN. See `find_nan_origin` for the first two fields.

    Attributes:
        loss_step: The first step since the last review in which the loss was not finite, or 0.
    """

    is_damaged: bool
    has_finite_gradients: bool | None
    loss_step: int


class Damage(IntEnum):
    """The worst values that a rank has found."""

    NONE = 0
    OPTIMIZER = 1
    INFINITE_WEIGHTS = 2
    LOSS_SCALE = 3
    NAN_WEIGHTS = 4

    @property
    def may_be_harmless(self) -> bool:
        """Whether a model can train with it, as with a moment that has overflowed or a mask that was set late."""
        return self < Damage.LOSS_SCALE


_DESCRIPTIONS = {
    Damage.OPTIMIZER: "the optimizer state is NaN or infinite",
    Damage.INFINITE_WEIGHTS: "the weights are infinite",
    Damage.LOSS_SCALE: "GradScaler skips every update, because the gradients are NaN or infinite",
    Damage.NAN_WEIGHTS: "the weights are NaN",
}


class DamageDetector:
    """The detector of one training call on one rank.

    Attributes:
        trace: Is started for the steps that are repeated after a finding.
    """

    def __init__(self, group: Group, state: CheckedState) -> None:
        self._group = group
        self._state = state
        self._weights = ValueCheck(ValueClass.INFINITE)
        self._optimizers = ValueCheck(ValueClass.NAN)
        self._damage = Damage.NONE
        self.trace = GradientTrace()

    def record_masks(self, client: SessionClient, *, are_weights_finite: bool) -> None:
        """Take the infinities that the weights have before the first update as intended."""
        are_finite = are_weights_finite and not client.list_drifting_weights()
        self._weights.find_damage(_name_weights(client), are_finite=are_finite)

    def check_values(self, client: SessionClient, *, are_weights_finite: bool = False) -> Damage:
        """Check this rank's state. `are_weights_finite` saves a pass over `SessionClient.list_weights`."""
        are_finite = are_weights_finite and not client.list_drifting_weights()
        in_weights = self._weights.find_damage(_name_weights(client), are_finite=are_finite)
        tracked = self._state.optimizers.list_state_tensors() if self._state.optimizers is not None else {}
        in_optimizers = self._optimizers.find_damage({**tracked, **client.list_untracked_optimizer_state()})
        if in_weights:
            self._damage = Damage.NAN_WEIGHTS if in_weights is ValueClass.NAN else Damage.INFINITE_WEIGHTS
        else:
            self._damage = Damage.OPTIMIZER if in_optimizers else Damage.NONE
        return self._damage

    def allow_values(self) -> None:
        """Take the values of the last check as intended, except for NaN in the weights."""
        self._weights.allow_found()
        self._optimizers.allow_found()

    def end_step(self, client: SessionClient, step: int) -> None:
        """Add a step to the trace, if it is active."""
        if self.trace.is_active:
            self.trace.end_step(step, self._weights.select_finite(_name_weights(client)))

    def describe_non_finite(self, damage: Damage, step: int, loss_step: int, num_shards: int) -> Finding:
        """Return the finding for the worst damage of any rank. Collective.

        Args:
            damage: That damage.
            step: The number of completed steps.
            loss_step: The first step since the last review in which this rank's loss was not finite, or 0.
            num_shards: The number of ranks that hold one replica.
        """
        trace = self.trace
        trace.read_steps(waits=True)
        first = min(filter(None, self._group.all_gather_int(trace.damaged_step)), default=0)
        own = trace.damaged_step == first if first else bool(self._damage)
        # At the earlier, higher scales, the gradients of healthy ranks may have overflowed too.
        traced = max(trace.has_finite_gradients, default=0) if damage is Damage.LOSS_SCALE else first
        is_finite = trace.has_finite_gradients.get(traced)
        evidence = self._group.all_gather(
            _RankDamage(is_damaged=own, has_finite_gradients=is_finite, loss_step=loss_step)
        )
        loss_steps = [each.loss_step for each in evidence]
        gradients = [each.has_finite_gradients for each in evidence]
        ranks = find_nan_origin([each.is_damaged for each in evidence], gradients, num_shards)
        message = f"{_DESCRIPTIONS[damage]} after step {step}"
        if ranks:
            message += f", which began on {_name_ranks(ranks)}" + (f" in step {first}" if first else "")
        elif earliest := min(filter(None, loss_steps), default=0):
            # This names no suspect, because the loss may only be the first to use a weight that another rank damaged.
            seen = [rank for rank, each in enumerate(loss_steps) if each == earliest]
            if len(seen) < len(loss_steps):
                message += f", and the loss of {_name_ranks(seen)} was not finite in step {earliest}"
        finding = _build_finding(FailureClass.NON_FINITE, step, message, ranks, is_ambiguous=len(ranks) > 1)
        return replace(finding, may_be_harmless=damage.may_be_harmless)

    def describe_divergence(
        self,
        client: SessionClient,
        step: int,
        checksums: Mapping[str, object],
        num_shards: int,
        *,
        excused: Collection[Vote],
    ) -> Finding | None:
        """Return the finding for replicas that no longer agree, or None if they train on their own. Collective.

        Args:
            client: The training call.
            step: The number of completed steps.
            checksums: This rank's checksum of each part of the state that differs, by its name in a message.
            num_shards: The number of ranks that hold one replica.
            excused: The votes for which this rank knows a reason why most tensors could differ.
        """
        group = self._group
        digests = group.all_gather_bytes(json.dumps(checksums, sort_keys=True).encode())
        vote, ranks = find_minority(digests, num_shards, group.local_world_size)
        is_widespread, is_explained = group.all_reduce_max([self._is_widespread(client, num_shards), vote in excused])
        if is_widespread and is_explained:
            return None
        if vote is Vote.SCATTERED or (vote is Vote.TIE and is_widespread):
            ranks = []
        parts = " and ".join(checksums)
        if vote is Vote.MAJORITY:
            message = f"after step {step}, most replicas disagree with the {parts} of {_name_ranks(ranks)}"
        else:
            place = f" on {_name_ranks(ranks)}" if ranks else ""
            message = f"after step {step}, the replicas{place} differ in their {parts}, and there is no majority"
        return _build_finding(FailureClass.DIVERGENCE, step, message, ranks, is_ambiguous=vote is Vote.TIE)

    def _is_widespread(self, client: SessionClient, num_shards: int) -> bool:
        """Return whether most tensors differ. Replicas that share their gradients differ only where they were hit."""
        weights = client.list_weights()
        trained = [weight for weight in weights if weight.requires_grad] or weights
        tables = [{str(i): each for i, each in enumerate(compute_checksums(list(map(list_dense_parts, trained))))}]
        if self._state.optimizers is not None and self._state.are_optimizers_equal:
            tables.append(self._state.optimizers.compute_checksums())
        counts = [len(start_comparison(self._group, [], table, num_shards)().differing) for table in tables]
        return any(2 * count > len(table) for count, table in zip(counts, tables, strict=True))


def _name_weights(client: SessionClient) -> dict[str, Tensor]:
    return {str(index): each for index, each in enumerate([*client.list_weights(), *client.list_drifting_weights()])}


def _name_ranks(ranks: Sequence[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {summarize_names(list(map(str, ranks)))}"


def _build_finding(kind: FailureClass, step: int, message: str, ranks: Sequence[int], *, is_ambiguous: bool) -> Finding:
    named = tuple(ranks) if len(ranks) <= MAX_SUSPECTS else ()
    return Finding(
        failure_class=kind, step=step, message=message, ranks=named, is_ambiguous=is_ambiguous and bool(named)
    )
