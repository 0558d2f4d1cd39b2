"""`RestoreVerifier`: decides whether the state that `RecoveryEngine` has restored is the one that was saved.

The client's `LoadCheck` covers everything in a state dict. But `state_dict()` itself may leave out or convert a live
tensor. The digests of such tensors are recorded with each checkpoint and transfer. Most models have none.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StateMismatchError
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.dtensors import is_dtensor
from disttrain_runtime.recovery.state import TrainingState
from disttrain_runtime.serialization.digests import (
    digest_state,
    digest_tensor,
    find_differences,
    iterate_leaves,
    list_dense_parts,
    summarize_names,
)
from disttrain_runtime.serialization.frozen import identify_view
from disttrain_runtime.torch_compat.modules import get_non_persistent_names

TRACKED_STATE = "tracked"
_DIGESTS = "digests"
_HAS_PEER_BUFFERS = "has_peer_buffers"


class RestoreVerifier:
    """Checks the restores of one rank. What it finds is kept until it is reported, also across process groups.

    Attributes:
        world_size: The number of ranks that computed the current state, if this rank knows it.
        has_peer_buffers: Whether rank zero has the buffers of another rank instead of its own.
    """

    def __init__(self, state: TrainingState, checks: RecoveryChecks) -> None:
        self._state = state
        self._checks = checks
        self.world_size: int | None = None
        self.has_peer_buffers = False

    def clear(self) -> None:
        """Forget the differences, because they have been reported or the state is replaced."""
        self._state.load_check.clear()
        self.has_peer_buffers = False

    def record_state(self, replaces_rank_zero: bool = False) -> dict[str, Any]:
        """Return what a verification needs besides the state itself, which is usually nothing."""
        objects = self._state.live_objects()
        record: dict[str, Any] = {}
        if not self._state.rank_local_tensors() and (unsaved := _find_unsaved_tensors(objects)):
            record[_DIGESTS] = digest_state(unsaved)
        if (snapshot := self._state.module_snapshot) is not None:
            if tracked := snapshot.state_dict():
                record[TRACKED_STATE] = tracked
        elif replaces_rank_zero and any(_iterate_buffers(objects)):
            record[_HAS_PEER_BUFFERS] = True
        return record

    def verify_transfer(self, source: str, record: Mapping[str, Any]) -> None:
        """Raise `StateMismatchError` if weights, buffers or optimizer state differ after a load from memory.

        Args:
            source: Where the state came from, for the message.
            record: What `record_state` returned when the state was sent.
        """
        self._compare_record(record)
        found = self._state.load_check
        if names := [*found.weights, *found.optimizer_state]:
            raise _make_mismatch_error(summarize_names(names), source)

    def verify_checkpoint(self, record: Mapping[str, Any], group: Group) -> None:
        """Raise `StateMismatchError` on all ranks if weights or buffers differ on one. Collective.

        Optimizer state that differs is only reported, because no other method of recovery would do better.
        """
        self._compare_record(record)
        found = self._state.load_check
        if names := next(filter(None, group.all_gather_bytes(summarize_names(found.weights).encode())), None):
            raise _make_mismatch_error(names.decode(), "the checkpoint")

    def _compare_record(self, record: Mapping[str, Any]) -> None:
        found = self._state.load_check
        self.has_peer_buffers |= _HAS_PEER_BUFFERS in record
        if recorded := record.get(_DIGESTS):
            live = {n: t for n, t in _iterate_live_tensors(self._state.live_objects()) if n in recorded}
            names = find_differences(recorded, digest_state(live))
            found.weights += [name for name in names if isinstance(live.get(name), nn.Parameter)]
            # Anything else that an object leaves out on purpose may be a cache.
            if others := [name for name in names if not isinstance(live.get(name), nn.Parameter)]:
                found.not_restored.append(summarize_names(others))

    def report(self, group: Group, *, has_trained: bool) -> None:
        """Add the outcome of the restore to the checks, after the first new step if there is one. Collective."""
        state = self._state
        checks = self._checks
        objects = state.live_objects()
        checks.add_passed(Check.WEIGHTS)
        if state.load_check.optimizer_state:
            checks.add_not_restored(summarize_names(state.load_check.optimizer_state))
        elif any(isinstance(target, Optimizer) for target in objects.values()):
            checks.add_passed(Check.OPTIMIZER)
        for description in state.load_check.not_restored:
            checks.add_not_restored(description)
        if state.rank_local_tensors() and (unsaved := _find_unsaved_tensors(objects)):
            checks.add_unchecked(f"what state_dict() leaves out or converts ({summarize_names(list(unsaved))})")
        if has_trained and self.world_size not in (None, group.world_size):
            checks.add_not_restored(f"the number of ranks, which was {self.world_size} and is {group.world_size}")
        if has_trained and state.is_asynchronous:
            checks.add_unchecked("the timing of asynchronous updates, which differs in every run")
        if state.module_snapshot is None:
            checks.add_unchecked("attributes outside the state dicts, which are not tracked with this strategy")
            self._report_buffers(group, objects)
        self.clear()

    def _report_buffers(self, group: Group, objects: Mapping[str, object]) -> None:
        """Report buffers that differ between the ranks, because a restore gives several ranks those of one."""
        buffers = [entry for entry in _iterate_buffers(objects) if not (is_dtensor(entry[1]) or entry[1].is_meta)]
        own = {name: digest_tensor(buffer) for name, buffer, _ in buffers}
        message = json.dumps([self.has_peer_buffers, own]).encode() if group.is_rank_zero else None
        has_peer_buffers, first = json.loads(group.broadcast_bytes(message))
        differing = {name: module for name, _, module in buffers if first.get(name, own[name]) != own[name]}
        if differing and has_peer_buffers:
            self._checks.add_not_restored(f"rank 0's own values of {summarize_names(list(differing))}")
        # Training does not read the statistics of a normalization layer, and the result has those of rank zero.
        elif names := [name for name, module in differing.items() if not hasattr(module, "track_running_stats")]:
            self._checks.add_unchecked(f"buffers that differ between the ranks ({summarize_names(names)})")


def _make_mismatch_error(names: str, source: str) -> StateMismatchError:
    return StateMismatchError(
        f"the values of {names} differ from the saved ones after loading {source}. Check state_dict(), "
        "load_state_dict() and their hooks"
    )


def _find_unsaved_tensors(objects: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the live tensors whose memory is not in their owner's state dict."""
    leaves = iterate_leaves([target.state_dict() for target in objects.values()])
    saved = {identify_view(part) for _, leaf in leaves if isinstance(leaf, Tensor) for part in list_dense_parts(leaf)}
    return {
        name: tensor
        for name, tensor in _iterate_live_tensors(objects)
        if not saved.issuperset(map(identify_view, list_dense_parts(tensor)))
    }


def _iterate_live_tensors(objects: Mapping[str, object]) -> Iterator[tuple[str, Tensor]]:
    yield from ((name, buffer) for name, buffer, _ in _iterate_buffers(objects))
    for name, target in objects.items():
        if isinstance(target, nn.Module):
            yield from target.named_parameters(name)
        elif isinstance(target, Optimizer):
            entries = [target.state.get(parameter) for group in target.param_groups for parameter in group["params"]]
            yield from (leaf for leaf in iterate_leaves(entries, f"{name}.state") if isinstance(leaf[1], Tensor))


def _iterate_buffers(objects: Mapping[str, object]) -> Iterator[tuple[str, Tensor, nn.Module]]:
    """Yield the name, the value and the owner of each persistent buffer."""
    for name, target in objects.items():
        for path, module in target.named_modules(prefix=name) if isinstance(target, nn.Module) else ():
            for key, buffer in module.named_buffers(recurse=False):
                if key not in get_non_persistent_names(module):
                    yield f"{path}.{key}", buffer, module
