"""`ModelShard`: the piece of the model that one rank holds, and the process groups that relate it to the other pieces.

A parallel plan produces a shard, and synchronizers and privacy mechanisms see the model only through it. The ranks
that together hold one copy of the model form a *replica*. The ranks that hold the same shard, one in each replica,
form the *replica group*. An unsharded model is the special case of one shard per replica, so a synchronization method
that is written against this class works under every plan.

With `modelAveraging` and `diLoCo`, a worker that holds several copies of the model is still one replica. Its ranks sum
their gradients in each step, so the copies stay equal.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from disttrain_runtime.distributed.buckets import Cast
from disttrain_runtime.distributed.group import Group, Peers, WorkerGroups
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.task.strategies.parallel.dtensor import is_sharded, to_local
from disttrain_runtime.torch_compat.modules import COMPILED_MODULE, get_non_persistent_names


@dataclass(kw_only=True, eq=False)
class ModelShard:
    """One rank's piece of the model.

    Attributes:
        model: The module that is trained. Its parameters may be DTensors, and the parameters of other pipeline stages
            are on the meta device.
        group: All ranks of the job. Rank `r` holds shard `r % count`, and a replica has consecutive ranks.
        is_sharded: Whether the model was produced by a sharded plan.
        is_placeholder: Whether this is the empty shard that a sharded plan has before it partitions the model.
        count: Number of shards, which is the number of ranks that hold one copy of the model.
        layout: JSON-compatible description of how the model is divided. It is equal on all ranks.
        replica_group: The ranks that hold this shard, one in each replica. None stands for the default process group.
            It must not be used with `shard: full`, where all ranks form one replica.
        worker_groups: The groups that `join_worker` has set, if several ranks of a replica hold this shard.
        shard_groups: The groups over which single parameters are sharded, by the name of their mesh axis.
        stage_group: The ranks that hold the other pipeline stages, if there are any.
        saves_unsharded_tensors: Whether this rank writes the tensors that several ranks hold into a checkpoint.
        copies: The parameters that an earlier pipeline stage holds too. Norms and checkpoints count them there.
    """

    model: nn.Module
    group: Group
    is_sharded: bool = False
    is_placeholder: bool = False
    count: int = 1
    layout: Mapping[str, Any] = field(default_factory=dict)
    replica_group: dist.ProcessGroup | None = None
    worker_groups: WorkerGroups | None = None
    shard_groups: Mapping[str, dist.ProcessGroup] = field(default_factory=dict)
    stage_group: dist.ProcessGroup | None = None
    saves_unsharded_tensors: bool = True
    copies: frozenset[nn.Parameter] = frozenset()

    def __post_init__(self) -> None:
        # While FSDP has the full parameters gathered, the model lists them instead of the sharded ones.
        self._named_params = {} if self.is_placeholder else dict(unwrap_compiled(self.model).named_parameters())

    def join_worker(self, groups: WorkerGroups | None) -> None:
        """Make this rank's worker one replica, given the result of `get_worker_groups`."""
        if groups is not None:
            self.worker_groups, self.replica_group = groups, groups.between

    @property
    def device(self) -> torch.device:
        """The device of this rank."""
        return self.group.device

    @property
    def index(self) -> int:
        """Which shard of its replica this is."""
        return self.group.rank % self.count

    @property
    def replica_size(self) -> int:
        """The number of ranks in a replica."""
        return self.count * (1 if self.worker_groups is None else self.worker_groups.inside.size())

    @property
    def is_first_holder(self) -> bool:
        """Whether this is the first rank of its replica that holds this shard."""
        return self.worker_groups is None or self.worker_groups.is_sender

    @property
    def peers(self) -> Peers:
        """The participants of a collective in which each replica sends this shard once."""
        return self.worker_groups or self.replica_group

    @property
    def replica_index(self) -> int:
        """Which replica this shard belongs to. It equals this rank's position in `replica_group`."""
        return self.group.rank // self.replica_size

    @property
    def num_replicas(self) -> int:
        """The size of `replica_group`."""
        return self.group.world_size // self.replica_size

    @cached_property
    def trainable(self) -> dict[str, nn.Parameter]:
        """The trainable parameters of which this rank holds at least a slice, by name and in the model's order."""
        return {name: param for name, param in self._named_params.items() if param.requires_grad and not param.is_meta}

    @cached_property
    def params(self) -> dict[str, Tensor]:
        """The local values of `trainable`. Writing to them under `no_grad` changes the model.

        They are never DTensors. A parameter that is not distributed is returned as the `nn.Parameter` itself.
        """
        return {name: to_local(p.detach()) if isinstance(p, DTensor) else p for name, p in self.trainable.items()}

    @cached_property
    def exclusive_params(self) -> dict[str, Tensor]:
        """The entries of `params` that no other rank of this replica holds a copy of.

        Only these may be compressed together. Tensor-parallel ranks hold identical copies of the other parameters, and
        a lossy compressor would change each copy differently.
        """
        if TENSOR not in self.shard_groups:
            return self.params
        return {name: value for name, value in self.params.items() if is_sharded(self.trainable[name], TENSOR)}

    @cached_property
    def identity(self) -> str | None:
        """A string that is equal for shards with the same slices of the model, or None for an unsharded model."""
        if not self.is_sharded:
            return None
        # The layout alone does not tell plans apart: two tensor-parallel ranks have the same one as two FSDP ranks.
        shapes = [(name, tuple(value.shape)) for name, value in self.params.items()]
        return json.dumps([self.layout, self.index, zlib.crc32(repr(shapes).encode())])

    @property
    def buffers(self) -> list[Tensor]:
        """The persistent buffers that this rank holds, as plain tensors."""
        return [to_local(buffer) for buffer in persistent_buffers(self.model) if not buffer.is_meta]

    def materialize_gradients(self) -> dict[str, Tensor]:
        """Return the local gradient of each trainable parameter, after setting missing gradients to zero."""
        return {name: get_local_gradient(param) for name, param in self.trainable.items()}

    def reshard(self) -> None:
        """Drop the full parameters that FSDP still holds after an evaluation, so that changes to `params` apply."""
        if self.is_sharded:
            for module in self.model.modules():
                if isinstance(module, FSDPModule):
                    module.reshard()

    def max_in_replica(self, values: Sequence[int]) -> list[int]:
        """Return the element-wise maximum over the ranks of this replica. Collective within the replica."""
        groups = [group for group in (self.stage_group, *self.shard_groups.values()) if group is not None]
        if not groups:
            return list(values)
        message = torch.tensor(values, dtype=torch.int64, device=self.device)
        for group in groups:
            dist.all_reduce(message, op=dist.ReduceOp.MAX, group=group)
        maxima: list[int] = message.tolist()
        return maxima

    def any_in_replica(self, flag: bool) -> bool:
        """Return whether the flag is set on any rank of this replica. Collective within the replica."""
        return bool(self.max_in_replica([int(flag)])[0])

    def sum_over_replicas(self, values: Sequence[float]) -> list[float]:
        """Return the element-wise sum over the replica group, in double precision. Collective."""
        if self.replica_group is None:
            return self.group.sum_floats(values)
        message = torch.tensor(values, dtype=torch.float64, device=self.device)
        dist.all_reduce(message, group=self.replica_group)
        sums: list[float] = message.tolist()
        return sums

    def broadcast_from_first_replica(self, tensors: Iterable[Tensor]) -> None:
        """Overwrite tensors with the values that the first replica has. Collective."""
        for tensor in tensors:
            contiguous = tensor.detach().contiguous()
            if contiguous.numel():
                # Gloo does not support every dtype, so the values are sent as bytes.
                message = contiguous.view(-1).view(torch.uint8)
                if self.is_first_holder:
                    dist.broadcast(message, group=self.replica_group, group_src=0)
                if self.worker_groups is not None:
                    self.worker_groups.start_broadcast(message).wait()
            if contiguous.data_ptr() != tensor.data_ptr():
                tensor.detach().copy_(contiguous)

    def global_sq_norm(self, values: Mapping[str, Tensor]) -> Tensor:
        """Return the squared L2 norm of a per-parameter quantity over the whole model. Collective within the replica.

        The squares are summed per parameter first, so the result does not depend on which stage holds a parameter.

        Args:
            values: This rank's slices, keyed like `params`. A missing parameter counts as zero.

        Returns:
            A float64 scalar that is identical on all ranks of the replica.
        """
        named = self._named_params
        squares = torch.zeros(len(named), dtype=torch.float64, device=self.device)
        for position, name in enumerate(named):
            if name in values and named[name] not in self.copies:
                squares[position] = values[name].detach().abs().double().square().sum()
        for axis, group in self.shard_groups.items():
            is_split = torch.tensor([is_sharded(param, axis) for param in named.values()], device=self.device)
            totals = squares.clone()
            dist.all_reduce(totals, group=group)
            squares = torch.where(is_split, totals, squares)
        if self.stage_group is not None:
            dist.all_reduce(squares, group=self.stage_group)
        return squares.sum()


def unwrap_compiled(model: nn.Module) -> nn.Module:
    """Return the module inside a `torch.compile` wrapper, whose prefix must not appear in checkpoint keys."""
    inner = getattr(model, COMPILED_MODULE, None)
    return unwrap_compiled(inner) if isinstance(inner, nn.Module) else model


def persistent_buffers(model: nn.Module) -> Iterator[Tensor]:
    """Yield the buffers that belong to the model's state dict."""
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            if name not in get_non_persistent_names(module):
                yield buffer


def all_reduce_gradients(
    params: Iterable[nn.Parameter], group: dist.ProcessGroup | None, cast: Cast | None = None
) -> None:
    """Replace gradients with their sums over a group, using one all-reduce per dtype. Collective.

    A rank that has no gradient for a parameter contributes zeros. If no rank has one, the gradient stays None, so the
    optimizer skips the parameter as it would in a single process.

    Args:
        params: Trainable parameters, in the same order on all ranks.
        group: The ranks to sum over, or None for all.
        cast: Converts the message before it is sent.
    """
    by_dtype: dict[torch.dtype, list[nn.Parameter]] = {}
    for param in params:
        by_dtype.setdefault(param.dtype, []).append(param)
    for members in by_dtype.values():
        is_used = [param.grad is not None for param in members]
        gradients = [get_local_gradient(param) for param in members]
        flat = torch.cat([*(gradient.reshape(-1) for gradient in gradients), gradients[0].new_tensor(is_used)])
        if cast is not None:
            flat = cast(flat, dist.get_world_size(group))
        dist.all_reduce(flat, group=group)
        *sums, use_counts = torch.split(flat, [*(gradient.numel() for gradient in gradients), len(members)])
        for gradient, total in zip(gradients, sums, strict=True):
            gradient.copy_(total.view_as(gradient))
        if not all(is_used):
            for param, count in zip(members, use_counts.tolist(), strict=True):
                param.grad = param.grad if count else None


def get_local_gradient(param: nn.Parameter) -> Tensor:
    """Return this rank's slice of a parameter's gradient, after setting a missing gradient to zero."""
    if param.grad is None:
        param.grad = torch.zeros_like(param)
    return to_local(param.grad)
