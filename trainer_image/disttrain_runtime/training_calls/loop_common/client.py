"""`LoopClient`: the common part of the two ways to protect a script's own loop.

```python
model = DistributedDataParallel(Net())
optimizer = AdamW(model.parameters())
for batch in loader:  # The runtime finds this loop, or the script puts it inside `protect`.
    compute_loss(model, batch).backward()
    optimizer.step()
```

It saves and loads the weights of the models, and writes them to a checkpoint together with the position of the loop.
A subclass says where a step ends, and supplies that position.
"""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.loop_shards import SHARD_INDEX
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import CallIdentity
from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.tensor_source import TensorSource
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.linked_group import link_ranks
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.rank.connection import get_connection, report_fixed_workers
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import (
    Capture,
    PlainResume,
    SaveReason,
    SaveRequest,
    SessionClient,
    TrainingCall,
    WeightReview,
)
from disttrain_runtime.recovery.restore.edits import share_inputs
from disttrain_runtime.recovery.restore.load import convert_to_recovery_error
from disttrain_runtime.recovery.saving.save import CheckpointSaver
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state import dtensors
from disttrain_runtime.recovery.state.buffers import fit_buffers
from disttrain_runtime.recovery.state.rank_state import (
    from_bytes,
    to_bytes,
)
from disttrain_runtime.torch_compat.fsdp import reshard
from disttrain_runtime.training_calls.deepspeed.state import ZeroState
from disttrain_runtime.training_calls.loop_common import files, pacing
from disttrain_runtime.training_calls.loop_common.outside_input import OutsideInput
from disttrain_runtime.training_calls.loop_common.partition import (
    describe_shard,
    find_partition,
    list_named_buffers,
    list_named_weights,
    list_prefixes,
)
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects

INTEGRATION = "Loop"


class LoopClient(SessionClient):
    """The session of a loop, and its weights. The constructor is a collective.

    Args:
        objects: The models and the optimizers that the loop trains.
        entry: The settings with which the loop starts.
        iteration: The value for `CallIdentity.iteration`.
        has_own_resume: Whether the script has loaded a checkpoint of its own, to which a recovery can fall back.
            That last method of recovery, without the runtime's state, is called the plain resume.
    """

    is_capture_read_only = True

    def __init__(self, objects: LoopObjects, entry: LoopEntry, iteration: str, *, has_own_resume: bool) -> None:
        self._objects = objects
        _get_runtime().heartbeat.enter(Phase.STARTING)
        group = link_ranks(objects.device)
        partition = self._partition = find_partition(group, objects, entry.weights)
        objects.has_own_part = partition.is_sharded
        inputs = share_inputs(group, entry.input_files)
        self._entry = replace(entry, can_resize=objects.can_resize, partition=partition.digest, input_files=inputs)
        identity = CallIdentity(
            framework=INTEGRATION,
            model=partition.model,
            settings={},
            output_dir="",
            iteration=iteration,
            entry=self._entry,
        )
        call = TrainingCall(
            identity=identity,
            device=objects.device,
            is_sharded=objects.is_sharded,
            checks_data_position=True,
            saves_optimizers=False,
            plain_resume=PlainResume.SCRIPT if has_own_resume else PlainResume.NOBODY,
        )
        self._session = TrainingSession(call, group=group)
        self._has_diverged = False
        """Whether parameters that were equal at first differ between the ranks now, as the weights of experts may."""
        self._can_communicate = True
        """False during a load that only some ranks may make, because their iterators need it."""
        self._follower = pacing.SaveFollower()
        self._num_written = RECORDER.num_written
        self._has_saved = False
        session = self._session  # A reference to this object would keep the model alive until a collection.
        self._outside_input = OutsideInput(lambda: session.step)

    @abstractmethod
    def _capture_position(self) -> bytes:
        """Return the position of the loop and the state of the global generators. This must not communicate."""

    @override
    def has_consumed_input(self) -> bool:
        return self._outside_input.has_consumed()

    @override
    def list_weights(self) -> list[Tensor]:
        """Return this rank's part of each parameter."""
        return self._objects.local_weights

    @override
    def list_wrappers(self) -> Sequence[torch.nn.Module]:
        return self._objects.ddp_wrappers

    @override
    def check_weights(self, review: WeightReview) -> None:
        self._has_diverged = not (review.are_replicas_equal or self._partition.is_replicated)
        if self._has_diverged and self._entry.can_resize:
            self._entry = replace(self._entry, can_resize=False)
            report_fixed_workers(self._session.group.world_size // self._session.group.local_world_size)

    @override
    def capture(self) -> Capture:
        return Capture(position={"loops": from_bytes(self._capture_position())}, state=self._list_local_weights())

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for model in self._objects.models.values():
            reshard(model)  # The next forward pass would use the gathered initial weights.
        state = fit_buffers(list_named_buffers(self._objects.models), state, self._list_local_weights)
        rest = dict(state)
        for prefix, zero in self._list_zero().items():
            own = {name.removeprefix(prefix): rest.pop(name) for name in state if name.startswith(prefix)}
            if self._can_communicate:
                zero.load_state_dict(own)
        dtensors.load_local_tensors(self._list_local_weights(), rest)

    @override
    def prepare_save(self, saver: CheckpointSaver, reason: SaveReason) -> bool:
        self._has_saved = True
        return saver.wait_for_earlier(is_optional=reason is SaveReason.PERIODIC)

    @override
    def save_checkpoint(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        build = partial(self._build_files, saver, request)
        write = partial(saver.start_save, request.step, request.snapshot, build)
        if request.reason is SaveReason.RESULT:
            saver.save_result(request.step, partial(write, is_finished=True))
        else:
            write()

    def _build_files(
        self, saver: CheckpointSaver, request: SaveRequest, source: TensorSource
    ) -> dict[str, CheckpointFile]:
        rank = self._session.group.rank
        built = {}
        with saver.errors.catch():
            captured = request.snapshot or self.capture()
            built[files.POSITION_FILE.format(rank)] = CheckpointFile([to_bytes(captured.position["loops"])])
            if rank == 0 or self._shard is not None:
                built[files.name_weights_file(self._shard)] = source.build_file(captured.state)
            if self._shard is not None:
                built[SHARD_INDEX.format(rank)] = CheckpointFile([describe_shard(self._objects)])
        return built

    @override
    def read_position(self, directory: Path) -> Mapping[str, Any]:
        own, first = (directory / files.POSITION_FILE.format(rank) for rank in (self._session.group.rank, 0))
        return {"loops": from_bytes((own if own.exists() else first).read_bytes())}

    @override
    def load_files(self, directory: Path) -> None:
        weights = files.read_weights(directory, self._session.group.rank)
        with convert_to_recovery_error("the weights cannot be loaded"):
            self.load_state_dict(weights)

    def _list_local_weights(self) -> dict[str, Tensor]:
        weights = list_named_weights(self._objects.models, is_sharded=self._objects.is_sharded)
        for prefix, zero in self._list_zero().items():
            weights = {name: tensor for name, tensor in weights.items() if not name.startswith(prefix)}
            weights |= {prefix + name: tensor for name, tensor in zero.state_dict().items()}
        local = zip(weights, dtensors.list_local_tensors(weights.values()), strict=True)
        return {
            name: each if type(each) is Tensor and not each.requires_grad else each.detach() for name, each in local
        }

    def _list_zero(self) -> dict[str, ZeroState]:
        """Return the engines that have master weights, by the prefix of their model's names."""
        models = self._objects.models
        named = zip(list_prefixes(models), models.values(), strict=True)
        return {prefix: zero for prefix, model in named if (zero := self._objects.find_zero(model))}

    @property
    def _shard(self) -> int | None:
        return self._session.group.rank if self._objects.is_sharded or self._has_diverged else None

    def _report_metrics(self, step: int, values: Mapping[str, Any]) -> None:
        status = self._session.status

        def report(numbers: dict[str, float]) -> None:
            status.log_metrics(step, numbers)
            status.update_metrics({name: value for name, value in numbers.items() if name != "loss"})

        if "loss" in values:
            status.progress.add_loss(values["loss"], 1, step)
        status.progress.read_later(values, report)

    def _sync(self, *, postpones: bool = False) -> None:
        """Pass a sync point of the session, and let a checkpoint follow the script's own saves."""
        follower = self._follower
        began = time.monotonic()
        if self._num_written != RECORDER.num_written:
            self._num_written = RECORDER.num_written
            follower.note_script_save()
        if follower.pop_checkpoint(began):
            self._session.request_save()
        self._has_saved = False
        self._session.sync(postpones=postpones)
        now = time.monotonic()
        if self._has_saved:
            follower.note_checkpoint(now, now - began)


def _get_runtime() -> RankRuntime:
    connection = get_connection()
    assert connection is not None
    return connection.runtime


def get_config() -> WorkerConfig:
    """Return the configuration of this rank, which must be connected to its agent."""
    return _get_runtime().config
