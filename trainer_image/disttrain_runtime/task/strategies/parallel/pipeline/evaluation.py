"""Forward-only execution of a pipeline for evaluation, with blocking sends and no schedule."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.task import Arguments
from disttrain_runtime.task.strategies.parallel.pipeline.segment import TraceSegment
from disttrain_runtime.task.strategies.parallel.pipeline.stage import StepState, VirtualStage


class PipelineEvaluator(nn.Module):
    """Wraps a pipeline so that the evaluation loop can call it like a model.

    All ranks of a replica must call it with the same inputs. The rank with the last virtual stage gets the outputs, and
    the others get None.

    Args:
        model: The model that the virtual stages belong to.
        chunks: This rank's virtual stages by index.
        stage_ranks: The rank in `group` of each virtual stage.
        group: The ranks of this replica's pipeline.
        device: The device on which activations are received.
        get_segments: Returns the segment of each virtual stage for the given inputs.
    """

    def __init__(
        self,
        model: nn.Module,
        chunks: Mapping[int, VirtualStage],
        stage_ranks: Sequence[int],
        group: dist.ProcessGroup,
        device: torch.device,
        get_segments: Callable[[Any], Sequence[TraceSegment]],
    ) -> None:
        super().__init__()
        self.model = model  # Registered so that eval() reaches the whole model: a loss may read `model.training`.
        self.chunks = nn.ModuleList([chunk for _, chunk in sorted(chunks.items())])
        self._indices = sorted(chunks)
        self._stage_ranks = stage_ranks
        self._group = group
        self._device = device
        self._get_segments = get_segments

    @override
    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        batch = kwargs or (inputs[0] if len(inputs) == 1 else Arguments(inputs))
        segments = self._get_segments(batch)
        seed = torch.initial_seed()
        pending: dict[int, Any] = {}
        for index, chunk in zip(self._indices, self.chunks, strict=True):
            assert isinstance(chunk, VirtualStage)
            segment = segments[index]
            chunk.step_state = StepState([batch], [segment], seed)
            if index == 0:
                stage_inputs: tuple[Any, ...] = ()
            elif self._stage_ranks[index - 1] == self._stage_ranks[index]:
                stage_inputs = pending.pop(index - 1)
            else:
                stage_inputs = self._receive(segment.trace.describe(segment.received), self._stage_ranks[index - 1])
            outputs = chunk(*stage_inputs)
            if index + 1 == len(self._stage_ranks):
                return outputs
            pending[index] = outputs
            if self._stage_ranks[index + 1] != self._stage_ranks[index]:
                self._send(pending.pop(index), self._stage_ranks[index + 1])
        return None

    def _send(self, tensors: Sequence[Tensor], dst: int) -> None:
        for tensor in tensors:
            dist.send(tensor, group=self._group, group_dst=dst)

    def _receive(self, like: Sequence[Tensor], src: int) -> tuple[Tensor, ...]:
        buffers = tuple(torch.empty(t.shape, dtype=t.dtype, device=self._device) for t in like)
        for tensor in buffers:
            dist.recv(tensor, group=self._group, group_src=src)
        return buffers
