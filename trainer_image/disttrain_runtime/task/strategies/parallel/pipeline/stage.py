"""Adapters between a range of layers and the stage interface of PyTorch's pipeline schedules.

`VirtualStage` is the module that runs the layers. `Stage` wraps it for a schedule, weights the losses and reports the
rank's phase to hang detection. `PrefetchingStage` also posts receives early.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.distributed.pipelining import PipelineStage
from torch.nn import functional
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.rng import derive_key
from disttrain_runtime.task.strategies.parallel.pipeline.prefetch import Messages, RecvPrefetcher, get_tag, set_tag
from disttrain_runtime.task.strategies.parallel.pipeline.segment import SegmentRunner, TraceSegment
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.torch_compat.tensors import is_view

Values = tuple[Any, ...]


def as_tuple(value: Any) -> Values:
    """Wrap a single value in a tuple, and return a tuple unchanged."""
    return value if isinstance(value, tuple) else (value,)


@dataclass(slots=True)
class StepState:
    """Per-step state of a virtual stage, stored outside the module because `nn.Module.__setattr__` is slow.

    Attributes:
        inputs: Model inputs by microbatch.
        segments: The segment to run for each microbatch. The first has the largest activations.
        seed: RNG seed of the step.
        compute_loss: Maps the model's outputs and the index of a microbatch to the scalar to differentiate. Without
            it, the last virtual stage returns the outputs.
        loss_weights: Weight of each microbatch's loss. Only the last virtual stage reads them.
        allow_split_backward: Whether a schedule may compute input and weight gradients in separate passes.
        microbatch: Index of the microbatch that is being computed.
        is_splittable: Whether the backward pass of each microbatch may be split, given its graph.
    """

    inputs: Sequence[Any] = ()
    segments: Sequence[TraceSegment] = ()
    seed: int = 0
    compute_loss: Callable[[Any, int], Tensor] | None = None
    loss_weights: Sequence[float] = ()
    allow_split_backward: bool = False
    microbatch: int = 0
    is_splittable: dict[int, bool] = field(default_factory=dict)


class VirtualStage(nn.ModuleList):
    """Consecutive layers that run on one rank.

    It is called with the activations from the previous stage, and reads the model's inputs from `step_state`. The last
    virtual stage computes the loss itself. Inputs and outputs can have any structure, but schedules pass only tensors.
    """

    def __init__(self, layers: Sequence[nn.Module], runner: SegmentRunner, precision: Precision) -> None:
        super().__init__(layers)
        self.runner = runner
        self.precision = precision
        self.step_state = StepState()

    @override
    def forward(self, *values: Tensor) -> Any:
        state = self.step_state
        outputs = self._compute(values)
        state.is_splittable[state.microbatch] = state.allow_split_backward and _can_split_backward(values, outputs)
        return outputs

    def _compute(self, values: Sequence[Tensor]) -> Any:
        state = self.step_state
        index = state.microbatch
        segment = state.segments[index]
        largest = state.segments[0]
        if segment is not largest:
            values = tuple(map(_unpad, values, segment.trace.describe(segment.received)))
        with self.precision.autocast():
            outputs = self.runner.run(segment, state.inputs[index], values, derive_key(state.seed, index))
        if segment.end is None:
            return outputs if state.compute_loss is None else state.compute_loss(outputs, index)
        return outputs if segment is largest else _pad_all(outputs, largest.trace.describe(largest.sent))


def _can_split_backward(inputs: Sequence[Tensor], outputs: Any) -> bool:
    """Return whether PyTorch can compute the gradients of a stage's inputs and weights in separate passes.

    It collects the weight pass while it traverses the graph to the inputs, so some input must require a gradient. It
    then starts once from each node at which a weight joins that path, which fails if a weight joins it twice.
    """
    sources = {get_gradient_edge(value).node for value in inputs if value.requires_grad}
    if not sources:
        return False
    nodes = [value.grad_fn for value in as_tuple(outputs) if value.grad_fn is not None]
    users: dict[Any, list[Any]] = {node: [] for node in nodes}
    for node in nodes:
        for source, _ in () if node in sources else node.next_functions:
            if source is not None:
                if source not in users:
                    nodes.append(source)
                users.setdefault(source, []).append(node)
    path = [node for node in sources if node in users]
    on_path = set(path)
    for node in path:
        added = set(users[node]) - on_path
        path += added
        on_path |= added
    return all(len(set(users[node])) < 2 for node in users.keys() - on_path)


def _pad_all(values: Sequence[Tensor], buffers: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Fill up the activations of a smaller microbatch with zeros, because all messages of a step have one shape."""
    if len(values) != len(buffers) or any(
        value.numel() > buffer.numel() or (value.dtype, value.requires_grad) != (buffer.dtype, buffer.requires_grad)
        for value, buffer in zip(values, buffers, strict=True)
    ):
        raise TaskError(
            "Task: the layers of the model return other kinds of tensors for a smaller microbatch. Choose batch_size "
            "and pipeline.microbatches so that all microbatches have the same size."
        )
    return tuple(
        functional.pad(value.flatten(), (0, buffer.numel() - value.numel())).view(buffer.shape)
        for value, buffer in zip(values, buffers, strict=True)
    )


def _unpad(value: Tensor, like: Tensor) -> Tensor:
    return value.flatten()[: like.numel()].view(like.shape)


def get_forward_phase(device: torch.device, *, shared: bool) -> Phase:
    """Return the phase to report during a stage's forward pass.

    The phase is `SYNCHRONIZING` if the pass can block on other ranks. That is so if the layers are `shared` with them,
    and always on a GPU, where the device waits for receives while the CPU runs ahead and can block anywhere.
    """
    return Phase.SYNCHRONIZING if shared or device.type == "cuda" else Phase.FORWARD


class Stage(PipelineStage):
    """A `PipelineStage` that reports its phase. Time outside the forward and backward passes counts as waiting.

    Args:
        chunk: The layers to run.
        index: Index of this virtual stage.
        num_chunks: Number of virtual stages in the pipeline.
        input_meta: Meta tensors that describe the inputs.
        output_meta: Meta tensors that describe the outputs.
        device: The device of the layers.
        group: The ranks of this replica's pipeline.
        enter: Called with each new phase.
        shared: Whether tensor parallelism shares the layers with other ranks.
    """

    def __init__(
        self,
        chunk: VirtualStage,
        index: int,
        num_chunks: int,
        input_meta: Sequence[Tensor],
        output_meta: Sequence[Tensor],
        device: torch.device,
        group: dist.ProcessGroup,
        enter: Callable[[Phase], None],
        *,
        shared: bool,
    ) -> None:
        super().__init__(
            chunk, index, num_chunks, device, input_args=tuple(input_meta), output_args=tuple(output_meta), group=group
        )
        self._chunk = chunk
        self._enter = enter
        self._forward_phase = get_forward_phase(device, shared=shared)
        self._peers: dict[int, int] = {}
        self._unsplit_microbatches = set[int]()

    @override
    def _resolve_peer_global_rank(self, stage_idx: int) -> int:
        """Cache the lookup, which PyTorch repeats for every message."""
        if stage_idx not in self._peers:
            self._peers[stage_idx] = super()._resolve_peer_global_rank(stage_idx)
        return self._peers[stage_idx]

    @override
    def _post_metadata_inference_cleanup(self) -> None:
        """Skip the cleanup, since no layers were run to infer shapes.

        PyTorch would reshard the FSDP parameters here. A replica whose microbatch size has changed would then gather
        them again without its peers, and hang.
        """

    @override
    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._chunk.step_state.microbatch = fwd_chunk_id
        return self._run_in_phase(self._forward_phase, super().forward_one_chunk, (fwd_chunk_id, *args), kwargs)

    @override
    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, full_backward: bool = True, **kwargs: Any) -> Any:
        """Run a backward pass, unsplit unless PyTorch can split its graph."""
        step_state = self._chunk.step_state
        step_state.microbatch = bwd_chunk_id
        if not (full_backward or self.is_first or step_state.is_splittable[bwd_chunk_id]):
            self._unsplit_microbatches.add(bwd_chunk_id)
            full_backward = True
        return self._run_in_phase(
            Phase.BACKWARD,
            super().backward_one_chunk,
            (bwd_chunk_id, *args),
            {"full_backward": full_backward, **kwargs},
        )

    @override
    def backward_maybe_with_nosync(self, backward_type: str, bwd_kwargs: Any, last_backward: bool = False) -> Any:
        """Start the backward pass from the loss weight instead of 1, which saves two multiplications."""
        if self.is_last and backward_type != "weight":
            loss = bwd_kwargs["stage_output"]
            step_state = self._chunk.step_state
            weight = torch.full_like(as_tuple(loss)[0], step_state.loss_weights[step_state.microbatch])
            bwd_kwargs["output_grads"] = (weight,) if isinstance(loss, tuple) else weight
        if backward_type == "input":
            # Before 2.16, PyTorch detaches the outputs in place, which raises for a view such as the output of
            # nn.Flatten.
            bwd_kwargs["stage_output"] = tuple(
                output.clone() if is_view(output) else output for output in as_tuple(bwd_kwargs["stage_output"])
            )
        gradients, groups = super().backward_maybe_with_nosync(backward_type, bwd_kwargs, last_backward)
        if backward_type == "input":  # They may be views, which cannot be sent.
            gradients = tuple(gradient if gradient is None else gradient.contiguous() for gradient in gradients)
        return gradients, groups

    @override
    def backward_weight_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        if bwd_chunk_id in self._unsplit_microbatches:
            self._unsplit_microbatches.remove(bwd_chunk_id)
            return None
        return self._run_in_phase(Phase.BACKWARD, super().backward_weight_one_chunk, (bwd_chunk_id, *args), kwargs)

    def _run_in_phase(self, phase: Phase, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        self._enter(phase)
        try:
            result = function(*args, **kwargs)
        except RuntimeError as error:  # PyTorch wraps a layer's exception, but the user needs to see the original.
            raise error.__cause__ or error from None
        self._enter(Phase.SYNCHRONIZING)
        return result


class PrefetchingStage(Stage):
    """A CPU stage that posts its own receives early, and therefore gives the schedule none to post."""

    def enable_prefetch(self, ahead: int, microbatches: int) -> None:
        """Prefetch `ahead` microbatches, each of which needs a receive buffer. Call this before the first step."""
        index = self.stage_index
        self._inputs = RecvPrefetcher(super().get_fwd_recv_ops, get_tag(index, backward=False), ahead, microbatches)
        self._gradients = RecvPrefetcher(super().get_bwd_recv_ops, get_tag(index, backward=True), ahead, microbatches)

    @override
    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> Messages:
        self._inputs.post(fwd_chunk_id)
        return []

    @override
    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> Messages:
        self._gradients.post(bwd_chunk_id)
        return []

    @override
    def get_fwd_send_ops(self, fwd_chunk_id: int) -> Messages:
        return set_tag(super().get_fwd_send_ops(fwd_chunk_id), get_tag(self.stage_index + 1, backward=False))

    @override
    def get_bwd_send_ops(self, bwd_chunk_id: int) -> Messages:
        return set_tag(super().get_bwd_send_ops(bwd_chunk_id), get_tag(self.stage_index - 1, backward=True))

    @override
    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._inputs.wait(fwd_chunk_id)
        return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    @override
    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._gradients.wait(bwd_chunk_id)
        return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)
