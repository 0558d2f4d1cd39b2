"""Execution of a range of a model's layers, given the activations that cross into it.

A chain simply runs its layers. Any other model runs its own `forward` from the start on every stage, so each stage
builds attention masks and position embeddings itself. A layer of an earlier stage returns at once, with the received
activation if something still needs it and with NaN otherwise. The pass is ended after the stage's last layer. A missed
dependency thus gives NaN instead of a wrong number, and `verify_segments` looks for one before training.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import call_model, dataclass_to_dict
from disttrain_runtime.task.rng import RngStream, extend_key, reseed, reseed_torch
from disttrain_runtime.task.strategies.parallel.pipeline.layers import Layers
from disttrain_runtime.task.strategies.parallel.pipeline.partition import LayerRange
from disttrain_runtime.task.strategies.parallel.pipeline.trace import (
    USE_SHARD,
    Activation,
    Trace,
    Tracer,
    clone_inputs,
    make_order_error,
)
from disttrain_runtime.task.strategies.parallel.slice_rng import SliceRandomness
from disttrain_runtime.torch_compat.modules import TENSOR_TABLES
from disttrain_runtime.torch_compat.pytree import tree_leaves, tree_unflatten

_TOLERANCE = 1e-4
"""By which fraction of its largest element an output in full precision may change when the model is split."""


@dataclass(frozen=True, slots=True, eq=False)
class TraceSegment:
    """The part of a trace that one virtual stage runs.

    Attributes:
        trace: The trace for some input shape.
        first: The position of the first call.
        end: The position after the last call, or None for the last stage, which also finishes the outer code.
        received: The activations that come from the previous stage.
        sent: The activations that go to the next stage.
    """

    trace: Trace
    first: int
    end: int | None
    received: Sequence[Activation]
    sent: Sequence[Activation]

    @property
    def outer_parameters(self) -> set[str]:
        """The names of the parameters that the outer code uses for this stage."""
        return {source for source in self.trace.find_sources(self.first, self.end) if isinstance(source, str)}


def split_trace(trace: Trace, ranges: Sequence[LayerRange]) -> list[TraceSegment]:
    """Return the segment of each virtual stage."""
    indices = [call.index for call in trace.calls]
    starts = [bisect_left(indices, first) for first, _ in ranges]
    crossing = [*map(trace.find_crossing, starts), []]
    return [
        TraceSegment(trace, first, end, crossing[number], crossing[number + 1])
        for number, (first, end) in enumerate(zip(starts, [*starts[1:], None], strict=True))
    ]


class _EndOfSegment(BaseException):
    """Ends the model's `forward`, which might catch an `Exception`."""


class SegmentRunner:
    """Runs segments on a model whose tensors of other stages are on the meta device."""

    def __init__(
        self, model: nn.Module, layers: Layers, device: torch.device, slices: SliceRandomness | None = None
    ) -> None:
        self._keep_region = slices.keep_region if slices is not None else nullcontext
        self._model = model
        self._layers = layers
        self._device = device
        self._chain = [model.get_submodule(name) for name in layers.names] if layers.is_chain else []
        self._placeholders: list[tuple[nn.Module, str, str, Tensor]] | None = None

    def run(self, segment: TraceSegment, inputs: Any, received: Sequence[Tensor], key: int) -> Any:
        """Return the activations to send as a tuple or, for the last segment, the outputs of the model.

        Args:
            segment: The segment to run.
            inputs: The inputs of the model.
            received: The activations from the previous stage.
            key: Determines the random numbers. A seed per layer makes them independent of the partition.
        """
        values = dict(zip(segment.received, received, strict=True))
        run = self._run_chain if self._layers.is_chain else self._run_forward
        outputs = run(segment, inputs, values, key)
        return outputs if segment.end is None else tuple(values[activation] for activation in segment.sent)

    def _run_chain(self, segment: TraceSegment, inputs: Any, values: dict[Activation, Tensor], key: int) -> Any:
        first = segment.first
        end = segment.end
        value = self._replay(segment, first - 1, values) if first else clone_inputs(inputs)
        for index, layer in enumerate(self._chain[first:end], first):
            if self._model.training:
                with self._keep_region() if index > first else nullcontext():  # No pair spans two stages.
                    reseed_torch(extend_key(key, index))
            value = call_model(layer, value)
        if end is not None:
            _collect(segment, end - 1, value, values, copy=False)
        return value

    def _run_forward(self, segment: TraceSegment, inputs: Any, values: dict[Activation, Tensor], key: int) -> Any:
        calls = segment.trace.calls
        position = 0

        def call(name: str, layer: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            nonlocal position
            if position == len(calls) or calls[position].name != name:
                raise make_order_error(name)
            if position < segment.first:
                outputs = self._replay(segment, position, values)
            else:
                outputs = layer(*args, **kwargs)
                _collect(segment, position, outputs, values, copy=True)
            # The outer code that follows must draw the same numbers on every stage.
            with self._keep_region():
                reseed(key, RngStream.MODEL, calls[position].index + 1, 0)
            position += 1
            if position == segment.end:
                raise _EndOfSegment
            return outputs

        reseed(key, RngStream.MODEL, 0, 0)
        with suppress(_EndOfSegment), self._fill_remote_tensors():
            outputs = self._layers.run(self._model, clone_inputs(inputs), call) if segment.end != 0 else None
            if position < len(calls[: segment.end]):
                raise make_order_error(calls[position].name)
            return outputs
        return None

    def _replay(self, segment: TraceSegment, position: int, values: dict[Activation, Tensor]) -> Any:
        """Return the outputs of a layer of an earlier stage."""
        call = segment.trace.calls[position]
        leaves = list(call.outputs)
        for number, leaf in enumerate(leaves):
            if (position, number) in values:
                # An in-place operation must change neither a leaf of the graph nor a value that is passed to the next
                # stage.
                leaves[number] = values[position, number].clone()
            elif isinstance(leaf, Tensor):
                leaves[number] = _make_placeholder(leaf.shape, leaf.dtype, self._device)
        return tree_unflatten(leaves, call.structure)

    @contextmanager
    def _fill_remote_tensors(self) -> Iterator[None]:
        """Replace meta tensors with NaN that takes no memory, because the outer code may read them or their device."""
        if self._placeholders is None:
            self._placeholders = [
                (module, table, name, _make_placeholder((), tensor.dtype, self._device).expand(tensor.shape))
                for module in self._model.modules()
                for table in TENSOR_TABLES
                for name, tensor in vars(module)[table].items()
                if tensor is not None and tensor.is_meta
            ]
        slots = [(vars(module)[table], name, value) for module, table, name, value in self._placeholders]
        originals = [tensors[name] for tensors, name, _ in slots]
        try:
            for tensors, name, placeholder in slots:
                tensors[name] = placeholder
            yield
        finally:
            for (tensors, name, _), original in zip(slots, originals, strict=True):
                tensors[name] = original


def verify_segments(
    tracer: Tracer, inputs: Any, ranges: Sequence[LayerRange], held: Sequence[Collection[str]], *, training: bool
) -> None:
    """Check on stand-ins that the stages together compute the same as the whole model.

    Args:
        tracer: Traces the model.
        inputs: A microbatch.
        ranges: The layers of each virtual stage.
        held: The names of the modules whose tensors each virtual stage holds.
        training: The mode of the model.

    Raises:
        TaskError: The outputs differ.
    """
    trace = tracer.trace(inputs, training=training)

    def run(segment: TraceSegment, received: Any, names: Collection[str] | None) -> Any:
        # Each stage gets a new stand-in, because it does not see the values that another one stores in a module either.
        with tracer.use_stand_in(training=training) as model, torch.no_grad():
            if names is not None:
                _release_other_modules(model, names)
            return SegmentRunner(model, tracer.layers, tracer.device).run(segment, inputs, received, key=0)

    expected = run(TraceSegment(trace, 0, None, (), ()), (), None)
    actual: Any = ()
    try:
        for segment, names in zip(split_trace(trace, ranges), held, strict=True):
            actual = run(segment, actual, names)
        problem = None if _is_close(actual, expected) else "returns other outputs"
    except TaskError:
        raise
    except Exception as error:
        problem = f"fails ({type(error).__name__}: {error})"
    if problem is not None:
        starts = ", ".join(repr(call.name) for call in trace.calls if any(call.index == r[0] for r in ranges[1:]))
        raise TaskError(
            f"Task: the model {problem} if it is split before {starts}. Its layers probably pass on values other than "
            "by returning them, for example through a shared cache, or through the hooks behind output_hidden_states, "
            "output_attentions and output_router_logits. Turn that off, name other layers in "
            f"parallelism.pipeline.split, or {USE_SHARD}."
        )


def _collect(
    segment: TraceSegment, position: int, outputs: Any, values: dict[Activation, Tensor], *, copy: bool
) -> None:
    """Store the outputs of a layer that must be sent. `copy` protects them from in-place changes by the outer code."""
    call = segment.trace.calls[position]
    for number in (number for source, number in segment.sent if source == position):
        leaves = tree_leaves(outputs)
        expected = call.outputs[number]
        value = leaves[number] if len(leaves) == len(call.outputs) else None
        if not isinstance(value, Tensor) or value.shape != expected.shape:
            raise TaskError(
                f"Task: the shape of what layer {call.name!r} returns depends on the values in a batch, so it cannot "
                f"pass between pipeline stages. Name other layers in parallelism.pipeline.split, or {USE_SHARD}."
            )
        values[position, number] = value.to(expected.dtype, copy=copy).contiguous()


def _make_placeholder(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.full(shape, math.nan if dtype.is_floating_point else 0, dtype=dtype, device=device)


def _release_other_modules(model: nn.Module, names: Collection[str]) -> None:
    modules = map(model.get_submodule, names)
    held = {id(tensor) for module in modules for table in TENSOR_TABLES for tensor in vars(module)[table].values()}
    for tensors in (vars(module)[table] for module in model.modules() for table in TENSOR_TABLES):
        tensors.update({name: t.to("meta") for name, t in tensors.items() if t is not None and id(t) not in held})


def _is_close(actual: Any, expected: Any) -> bool:
    """Compare the tensors in two outputs of a model."""
    ours, theirs = (
        [leaf for leaf in tree_leaves(dataclass_to_dict(outputs)) if isinstance(leaf, Tensor) and leaf.numel()]
        for outputs in (actual, expected)
    )
    if [tensor.shape for tensor in ours] != [tensor.shape for tensor in theirs]:
        return False
    for tensor, reference in zip(ours, theirs, strict=True):
        tolerance = 0.0
        if reference.is_floating_point():
            largest = float(reference.nan_to_num(0.0, 0.0, 0.0).abs().max())
            tolerance = max(_TOLERANCE, 4 * torch.finfo(reference.dtype).eps) * largest
        if not torch.allclose(tensor, reference, rtol=0.0, atol=tolerance, equal_nan=True):
            return False
    return True
