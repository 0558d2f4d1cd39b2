"""`ResizeProof`: checks by its outcome that a group of another size trains what the original ranks would have trained.

`global_batch` gives each update the same samples. The script may still depend on the number of ranks, or on the number
of batches in an update. So the saved state has a record of its original settings and its last updates, and the new
group passes no sync point until its first updates agree with that. Otherwise it refuses, and the state stays as it was.
"""

from __future__ import annotations

import functools
import inspect
import json
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.optim.lr_scheduler import LambdaLR

from disttrain_contract.env import ResumePolicy
from disttrain_contract.messages import RESIZED
from disttrain_runtime.checkpoint.continuation import follows_size
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank import privacy
from disttrain_runtime.recovery.checks.resize_evidence import (
    LOSS,
    NORM,
    RATE,
    WINDOW,
    Update,
    Verdict,
    judge_updates,
)
from disttrain_runtime.recovery.client import WeightReview
from disttrain_runtime.recovery.global_batch import GlobalBatch, GroupSizes
from disttrain_runtime.recovery.repeats.sample import take_sample
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.recovery.tracking.kinds import is_script_module
from disttrain_runtime.torch_compat.autograd import add_backward_listener, is_backward_running
from disttrain_runtime.torch_compat.optimizers import list_inner_schedulers

Scalar = Tensor | float | None
_MOVING_WEIGHTS = "the script changes weights in each batch, as a moving average does, and not once in each update"
_OTHER_SCHEDULE = "the script computes its learning rate schedule from the number of ranks"
_SAMPLED_TENSORS = 16


class ResizeProof:
    """The evidence of one call of a framework on one rank. Without a resize, an update only adds it to a queue.

    Args:
        group: The ranks.
        sizes: Reports and refuses sizes.
    """

    def __init__(self, group: Group, sizes: GroupSizes) -> None:
        runtime = sizes.runtime
        self._checks = runtime.checks
        self._may_be_edited = runtime.config.run.checkpoint.resume == ResumePolicy.ALWAYS
        self._group = group
        self._sizes = sizes
        self._status = sizes.status
        self._saved: Mapping[str, Any] = {}
        self._settings: dict[str, float | None] = {}
        self._updates: deque[tuple[Scalar, Scalar, Scalar]] = deque(maxlen=WINDOW)
        self._batch: GlobalBatch | None = None
        """The batch that this group keeps, if other ranks have saved the state."""
        self._ratio = 1.0
        self._trial: list[Update] | None = None
        """The updates since the resize, until there is a verdict."""
        self._begins_epoch = self._is_scheduled = self._has_probed = False
        self._samples: list[list[tuple[float, ...]]] = []
        self._stop_probe: Callable[[], None] | None = None

    # The record

    def load(self, record: str) -> None:
        """Take the result of `save`, which is empty in the state of an earlier release."""
        if record and not self._saved:
            self._saved = json.loads(record)
            self._settings = self._saved["settings"] | self._settings
            self._updates.extend(map(tuple, self._saved["updates"]))

    def save(self, schedulers: Iterable[Any]) -> str:
        """Return the record for the saved state. This waits for the device."""
        updates = [(_read(loss), _read(norm), _read(rate)) for loss, norm, rate in self._updates]
        self._updates = deque(updates, maxlen=WINDOW)  # This frees the tensors, and no later save reads them again.
        if privacy.is_private_script:  # The losses and the norms have no noise, so they would tell of private rows.
            updates = [(math.nan, math.nan, rate) for _, _, rate in updates]
        schedule = list(map(_list_constants, _list_functions(schedulers)))
        record = {
            "settings": self._settings,
            "schedule": schedule,
            "updates": updates,
            "obstacle": self._sizes.obstacle,
        }
        return json.dumps(record)

    def keep_setting(self, name: str, value: float | None, scaled: GlobalBatch | None) -> Any:
        """Record a setting that a script may derive from the number of ranks, and return the value to train with.

        Args:
            name: The name of the setting.
            value: The script's value.
            scaled: The batch of the original ranks, or None unless this group has scaled its accumulation for it.
        """
        original = self._saved.get("settings", {}).get(name)
        if scaled is not None and original is not None and value is not None:
            ratio = scaled.world_size / self._group.world_size
            if not self._may_be_edited or follows_size(original, value, ratio):
                value = original
        self._settings[name] = value
        return value

    # The updates

    def forget_updates(self) -> None:
        """Do not compare the next updates with the earlier ones, because the user has edited the optimizer."""
        self._updates.clear()

    def begin_trial(
        self,
        batch: GlobalBatch,
        saved_world_size: int,
        schedulers: Sequence[Any] | None,
        list_weights: Callable[[], Iterable[Tensor]],
        *,
        begins_epoch: bool,
    ) -> None:
        """Check the restored state of a group of another size, and compare the next updates with its record.

        Args:
            batch: The batch that both groups keep.
            saved_world_size: The size of the group that has saved the state.
            schedulers: The restored schedulers, or None if the schedule is meant to change.
            list_weights: Returns the weights that only an update may change.
            begins_epoch: Whether the next update begins an epoch.

        Raises:
            InexactRecoveryError: These ranks would train something else.
        """
        world_size = self._group.world_size
        if world_size != batch.world_size:
            if obstacle := self._saved.get("obstacle"):
                self._sizes.refuse(obstacle, batch.world_size)
            if schedulers is not None and not self._has_same_schedule(schedulers):
                self._sizes.refuse(_OTHER_SCHEDULE, batch.world_size)
            self._batch, self._trial = batch, []
            self._ratio, self._begins_epoch = saved_world_size / world_size, begins_epoch
            self.probe_weights(batch.scale(batch.accumulation, world_size), list_weights)
        self._checks.add_unchecked(RESIZED)
        self._status.log(
            f"the global batch stays at {batch.batch_size * batch.accumulation * batch.world_size} samples, with a "
            f"world size of {world_size} and a gradient accumulation of {batch.scale(batch.accumulation, world_size)}"
        )

    def _has_same_schedule(self, schedulers: Sequence[Any]) -> bool:
        constants = list(map(_list_constants, _list_functions(schedulers)))
        is_same = self._may_be_edited or constants == self._saved.get("schedule", constants)
        return is_same and all(map(_has_restored_function, schedulers))

    def end_update(self, loss: Scalar, norm: Scalar, rate: Scalar, scheduled_rate: Scalar, *, is_last: bool) -> bool:
        """Record an update, and return whether its state may be saved. Collective in the first updates after a resize.

        Args:
            loss: The sum of this rank's losses, as they were passed to `backward`.
            norm: The norm of the gradient before clipping, if the framework has computed it.
            rate: The learning rate of the first group of parameters.
            scheduled_rate: The rate that a scheduler had set for this update, if there is one.
            is_last: Whether the verdict cannot wait, because the script saves or ends here.

        Raises:
            InexactRecoveryError: These ranks train something else.
        """
        self._end_probe()
        if self._trial is None:
            self._updates.append((loss, norm, rate.clone() if isinstance(rate, Tensor) else rate))
            return True
        assert self._batch is not None
        losses = [float(each) for each in self._group.all_gather_bytes(repr(_read(loss)).encode())]
        update = Update(math.fsum(losses) / len(losses), _read(norm), _read(rate))
        if not self._trial:
            self._is_scheduled = update.rate == _read(scheduled_rate)
        self._trial.append(update)
        before = [Update(*map(_read, each)) for each in self._updates]
        verdict = self._group.broadcast(
            judge_updates(
                before,
                self._trial,
                self._ratio,
                begins_epoch=self._begins_epoch,
                is_scheduled=self._is_scheduled,
                is_last=is_last,
            )
        )
        if not verdict.is_final:
            return False
        self._conclude(verdict)
        self._updates.extend(self._trial)
        self._trial = None
        return True

    def _conclude(self, verdict: Verdict) -> None:
        assert self._batch is not None
        if verdict.difference:
            self._sizes.refuse(verdict.difference, self._batch.world_size)
        if verdict.compared:
            self._status.log(f"after the resize, these continue within their noise: {', '.join(verdict.compared)}")
        if others := [name for name in (LOSS, NORM, RATE) if name not in verdict.compared]:
            self._checks.add_unchecked(f"the {' and the '.join(others)} of those steps")

    def check_replicas(self, review: WeightReview, optimizers: Iterable[Any]) -> None:
        """Keep the size if each rank has state of its own, which another group could not take over."""
        is_partitioned = any(hasattr(getattr(each, "optimizer", each), "consolidate_state_dict") for each in optimizers)
        if is_partitioned or not review.are_replicas_equal:
            self._sizes.keep_size("each rank has its own weights or optimizer state")

    # Weights that change in each batch

    def probe_weights(self, accumulation: int, list_weights: Callable[[], Iterable[Tensor]]) -> None:
        """Compare the weights at two backward passes of the next update, once in a call.

        Such a change happens as often as a rank has batches, so a group of another size would make it at another pace.
        """
        if self._has_probed or accumulation == 1:
            return
        self._has_probed = True

        def sample(_: object) -> None:
            if len(self._samples) < 2 and not is_backward_running():
                weights = [get_local_tensor(weight.detach()) for weight in list_weights()]
                parts = (weights[first:][:_SAMPLED_TENSORS] for first in range(0, len(weights), _SAMPLED_TENSORS))
                with suppress(RuntimeError):  # A quantized weight may not support an operation.
                    self._samples.append([take_sample(part).read().values for part in parts])

        self._stop_probe = add_backward_listener(sample)

    def _end_probe(self) -> None:
        if self._stop_probe is None:
            return
        self.close()
        samples, self._samples = self._samples, []
        self._has_probed = len(samples) > 1  # The last update of an epoch may have a single batch.
        has_moved = self._has_probed and repr(samples[0]) != repr(samples[1])
        if self._batch is not None and self._group.all_reduce_max([has_moved])[0]:
            self._sizes.refuse(_MOVING_WEIGHTS, self._batch.world_size)
        if has_moved:
            self._sizes.keep_size(_MOVING_WEIGHTS)

    def close(self) -> None:
        """Stop watching the backward passes."""
        if self._stop_probe is not None:
            self._stop_probe()
            self._stop_probe = None


def list_script_buffers(model: Module) -> list[Tensor]:
    """Return the buffers in which the script's own modules may keep a moving average, other than batch statistics."""
    owners = (each for each in model.modules() if is_script_module(type(each).__module__))
    buffers = (each.buffers(recurse=False) for each in owners if not hasattr(each, "track_running_stats"))
    return [buffer for own in buffers for buffer in own if buffer.is_floating_point()]


def _read(value: Scalar) -> float:
    if value is None:
        return math.nan
    return float(get_local_tensor(value.detach())) if isinstance(value, Tensor) else float(value)


def _list_functions(schedulers: Iterable[Any]) -> list[Any]:
    """Return the functions of the schedulers, which their state lacks."""
    functions: list[Any] = []
    for scheduler in schedulers:
        functions += getattr(scheduler, "lr_lambdas", [])[:1]
        functions += _list_functions(list_inner_schedulers(scheduler))
    return functions


def _list_constants(function: Any) -> dict[str, str]:
    """Return the numbers that a function refers to. To call it for later steps could have side effects."""
    values: dict[str, Any] = {}
    if isinstance(function, functools.partial):
        values = {str(index): value for index, value in enumerate(function.args)} | function.keywords
        function = function.func
    if inspect.isfunction(function):
        with suppress(ValueError):  # A cell may be empty.
            variables = inspect.getclosurevars(function)
            values |= {**variables.globals, **variables.nonlocals}
        values |= {f"default {index}": value for index, value in enumerate(function.__defaults__ or ())}
    return {name: repr(value) for name, value in values.items() if isinstance(value, int | float)}


def _has_restored_function(scheduler: Any) -> bool:
    """Return whether a `LambdaLR`, whose state lacks its functions, still gives the rates of its restored step."""
    if type(scheduler) is not LambdaLR:
        return True
    rows = zip(scheduler.base_lrs, scheduler.lr_lambdas, scheduler.get_last_lr(), strict=True)
    return all(math.isclose(base * factor(scheduler.last_epoch), rate, rel_tol=1e-6) for base, factor, rate in rows)
