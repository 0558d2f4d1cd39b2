"""Placement of a model's tensors on the pipeline's ranks, and the parameters that several of them need.

A parameter that several stages use, such as an embedding that is tied to the output layer, has a copy on each of their
ranks. The copies start equal and get the same summed gradient, so they stay equal (Narayanan et al. 2021, "Efficient
Large-Scale Language Model Training").
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor, nn

from disttrain_contract.strategy import ALL_REDUCE, NONE, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from disttrain_runtime.task.strategies.parallel.pipeline.segment import TraceSegment
from disttrain_runtime.torch_compat.modules import BatchNormBase, get_parameter_table


@dataclass(frozen=True, slots=True)
class Placement:
    """The tensors that each virtual stage holds.

    Attributes:
        model: The unpartitioned model, which may be on the meta device.
        modules: For each virtual stage, the names of the modules whose own tensors it holds.
        outer_parameters: For each virtual stage, the names of the parameters that the outer code uses.
        holders: The virtual stages that have each parameter, by its first name and in the order of the model.
    """

    model: nn.Module
    modules: Sequence[set[str]]
    outer_parameters: Sequence[set[str]]
    holders: Mapping[str, Sequence[int]]

    def check_supported(self, config: StrategyConfig, ranks: Sequence[int]) -> None:
        """Raise `TaskError` if the strategy cannot train this placement, given the rank of each virtual stage."""
        is_sharded = config.parallelism.shard != NONE
        method = config.synchronization.method
        if is_sharded and (outer := set[str]().union(*self.outer_parameters)):
            raise TaskError(
                f"Task: the model uses the parameter {min(outer)!r} outside the layers that a pipeline places on its "
                "stages, so a stage cannot shard it. Remove either parallelism.shard or parallelism.pipeline."
            )
        for name, stages in self.holders.items():
            num_ranks = len({ranks[stage] for stage in stages})
            if is_sharded and num_ranks < len(stages):
                raise TaskError(
                    f"Task: two virtual stages of one rank use the parameter {name!r}, so they cannot both shard it. "
                    "Use pipeline.schedule 1f1b, or remove parallelism.shard."
                )
            if num_ranks > 1 and method != ALL_REDUCE and self.model.get_parameter(name).requires_grad:
                raise TaskError(
                    f"Task: several pipeline stages use the parameter {name!r}, and synchronization.method {method} "
                    "would let their copies drift apart. Use allReduce, or untie the parameter."
                )
        for name, module in self.model.named_modules():
            if isinstance(module, BatchNormBase) and sum(name in names for names in self.modules) > 1:
                raise TaskError(
                    f"Task: several pipeline stages would hold the batch normalization {name!r}, each with statistics "
                    "of its own. Name layers in parallelism.pipeline.split that keep all its uses on one stage."
                )

    def check_holds(self, segments: Sequence[TraceSegment]) -> None:
        """Raise `TaskError` if the segments of another trace need a parameter that their stage does not hold."""
        for stage, segment in enumerate(segments):
            if missing := [name for name in segment.outer_parameters if stage not in self.holders[name]]:
                raise TaskError(
                    f"Task: the model uses the parameter {min(missing)!r} for some batches only, and it is on another "
                    "pipeline stage. Move it into the layer that needs it, or remove parallelism.pipeline."
                )


def place_tensors(model: nn.Module, segments: Sequence[TraceSegment]) -> Placement:
    """Place the tensors of a model on the virtual stages that run these segments.

    A stage holds its layers and the parameters that the outer code uses for it. Buffers outside the layers, such as the
    frequencies of a rotary embedding, are on all stages, and unused parameters are on the last.
    """
    names = {module: name for name, module in model.named_modules()}
    held = [
        {
            names[module]
            for call in segment.trace.calls[segment.first : segment.end]
            for module in model.get_submodule(call.name).modules()
        }
        for segment in segments
    ]
    in_layers = set[str]().union(*held)
    unused = {name: module for module, name in names.items() if name not in in_layers}
    held[-1] |= {name for name, module in unused.items() if isinstance(module, BatchNormBase)}
    with_buffers = {name for name, module in unused.items() if list(module.buffers(recurse=False))} - held[-1]
    outer = [segment.outer_parameters for segment in segments]
    for modules, parameters in zip(held, outer, strict=True):
        modules |= with_buffers | {name.rpartition(".")[0] for name in parameters}
    used = _list_parameters(model, set[str]().union(*held))
    held[-1] |= {name for name, module in unused.items() if not used.issuperset(module.parameters(recurse=False))}
    params = [_list_parameters(model, modules) for modules in held]
    holders = {
        name: [stage for stage, members in enumerate(params) if param in members]
        for name, param in model.named_parameters()
    }
    return Placement(model, held, outer, holders)


def _list_parameters(model: nn.Module, names: Collection[str]) -> set[nn.Parameter]:
    return {param for name in names for param in model.get_submodule(name).parameters(recurse=False)}


def find_ties(model: nn.Module) -> list[list[tuple[nn.Module, str]]]:
    """Return the modules and attribute names of each parameter that has several."""
    owners: dict[nn.Parameter, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, param in module.named_parameters(recurse=False, remove_duplicate=False):
            owners.setdefault(param, []).append((module, name))
    return [tie for tie in owners.values() if len(tie) > 1]


def restore_ties(ties: Sequence[Sequence[tuple[nn.Module, str]]], local: Collection[nn.Module]) -> None:
    """Tie parameters again after FSDP has replaced them in the local modules only."""
    for tie in ties:
        for param in [get_parameter_table(module)[name] for module, name in tie if module in local][:1]:
            for module, name in tie:
                get_parameter_table(module)[name] = param


def sum_tied_gradients(ranks: Mapping[nn.Parameter, Sequence[int]], group: dist.ProcessGroup) -> None:
    """Replace the gradient of each parameter with the sum over its copies. Collective among their ranks.

    Args:
        ranks: This rank's copies in the order of the model, each with the sorted ranks in `group` that have one.
        group: The ranks of this replica's pipeline.
    """
    for param, holders in ranks.items():
        flag = torch.tensor([param.grad is not None], device=param.device)
        if not any(_exchange(flag, holders, group)):
            continue  # The optimizer skips it, as it would in a single process.
        if param.grad is None or param.grad.is_sparse:
            param.grad = torch.zeros_like(param) if param.grad is None else param.grad.to_dense()
        if (gradient := to_local(param.grad)).numel():
            total, *others = _exchange(gradient.contiguous(), holders, group)
            for other in others:  # All ranks add in the same order, so they round alike.
                total += other
            gradient.copy_(total)


def _exchange(tensor: Tensor, ranks: Sequence[int], group: dist.ProcessGroup) -> list[Tensor]:
    """Return the tensor of each of the ranks. This spares a process group for each set of ranks."""
    tensors = [tensor if rank == group.rank() else torch.empty_like(tensor) for rank in ranks]
    messages = [
        dist.P2POp(operation, buffer, group=group, group_peer=rank)
        for rank, received in zip(ranks, tensors, strict=True)
        if rank != group.rank()
        for operation, buffer in ((dist.isend, tensor), (dist.irecv, received))
    ]
    for work in dist.batch_isend_irecv(messages):
        work.wait()
    return tensors
