"""Tracing of a model: the order of its layers, the shapes of their outputs, and which layer needs which of them.

Each rank traces a stand-in by itself, once per input shape. PyTorch would instead infer shapes by running the first
microbatch an extra time and sending pickled metadata, and it has no way to find dependencies without `torch.export`,
which fixes the shapes and the training mode (docs/design/0056).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary
from typing_extensions import override

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import dataclass_to_dict
from disttrain_runtime.task.data import replace_items
from disttrain_runtime.task.rng import capture_rng_state, reseed_torch
from disttrain_runtime.task.strategies.parallel.pipeline.layers import Layers
from disttrain_runtime.task.strategies.parallel.pipeline.stand_in import copy_structure, make_stand_in
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.torch_compat.dispatch import TorchDispatchMode, disable_current_modes
from disttrain_runtime.torch_compat.pytree import TreeSpec, tree_flatten, tree_leaves, tree_map_only, tree_unflatten

Activation = tuple[int, int]
"""An output of a layer: the call's position in its trace, and the tensor's position among the flattened outputs."""
Source = Activation | str
"""A source of a value in the outer code, apart from the inputs: an activation, or a parameter by name."""

USE_SHARD = "use parallelism.shard instead of a pipeline"
_CONSTANTS = (type(None), bool, int, str)
_REPEATS = 3
"""Measurements per layer. The minimum is used, because interference can only make a measurement longer."""
_HIGH_DRAW = 0.999
_LOW_DRAW = 0.0


@dataclass(frozen=True, slots=True)
class LayerCall:
    """One call to a layer.

    Attributes:
        name: The layer.
        index: The position of this call in the first trace, to which the partition refers.
        sources: The sources that the arguments depend on.
        outputs: The flattened outputs, with meta tensors in place of tensors.
        structure: How the outputs are nested.
    """

    name: str
    index: int
    sources: frozenset[Source]
    outputs: Sequence[Any]
    structure: TreeSpec


@dataclass(frozen=True, slots=True, eq=False)
class Trace:
    """The calls to layers in one forward pass, and the sources that the outputs of the model depend on."""

    calls: Sequence[LayerCall]
    output_sources: frozenset[Source]

    def find_sources(self, first: int, end: int | None = None) -> set[Source]:
        """Return the sources that a range of calls depends on. Without `end`, it includes the outputs of the model."""
        sources = {source for call in self.calls[first:end] for source in call.sources}
        return sources | self.output_sources if end is None else sources

    def find_crossing(self, position: int) -> list[Activation]:
        """Return the activations that are computed before a position and needed from there on."""
        return sorted(s for s in self.find_sources(position) if not isinstance(s, str) and s[0] < position)

    def describe(self, activations: Sequence[Activation]) -> tuple[Tensor, ...]:
        """Return meta tensors with the shape, dtype and `requires_grad` of these activations."""
        return tuple(self.calls[position].outputs[leaf] for position, leaf in activations)


class Tracer:
    """Traces a model without its weights. Create it before the model is partitioned.

    Attributes:
        layers: The layers of the model.
        structure: A copy of the unpartitioned model with meta parameters.
        device: Where the stand-ins run.
    """

    def __init__(self, model: nn.Module, layers: Layers, precision: Precision) -> None:
        self.layers = layers
        self.structure = copy_structure(model)
        self._precision = precision
        self.device = precision.device
        self._indices: dict[tuple[str, int], int] = {}
        """The position of each call in the first trace, by the layer and the number of earlier calls to it."""
        self._traces: dict[Any, Trace] = {}

    def trace(self, inputs: Any, *, training: bool) -> Trace:
        """Return the trace for inputs of this shape. The first one must be for training.

        Raises:
            TaskError: The model does something that a pipeline cannot reproduce.
        """
        if (key := (get_shape_signature(inputs), training)) not in self._traces:
            tracker = _SourceTracker(_HIGH_DRAW)
            trace = self._record(inputs, tracker, training)
            if tracker.has_drawn:
                _check_no_layer_drop(trace, self._record(inputs, _SourceTracker(_LOW_DRAW), training))
            self._traces[key] = trace
        return self._traces[key]

    def measure_costs(self, inputs: Any) -> list[float]:
        """Return the seconds that each call to a layer takes for a forward and a backward pass."""
        costs: list[list[float]] = []

        def measure(name: str, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            args, kwargs = tree_map_only(Tensor, _copy_without_graph, (args, kwargs))
            start = _read_clock(self.device)
            outputs = layer(*args, **kwargs)
            if roots := [t for t in tree_leaves(outputs) if isinstance(t, Tensor) and t.requires_grad]:
                torch.autograd.backward(roots, [torch.ones_like(t) for t in roots], retain_graph=True)
            costs[-1].append(_read_clock(self.device) - start)
            layer.zero_grad()
            torch.clear_autocast_cache()
            return tree_map_only(Tensor, _copy_without_graph, outputs)

        with self.use_stand_in(training=True) as model, torch.enable_grad():
            for _ in range(_REPEATS):
                costs.append([])
                self.layers.run(model, clone_inputs(inputs), measure)
        return [min(seconds) for seconds in zip(*costs, strict=False)]

    @contextmanager
    def use_stand_in(self, *, training: bool) -> Iterator[nn.Module]:
        """Yield a new stand-in under the precision of training, and restore the random number generators afterwards."""
        restore_rng_state = capture_rng_state()
        try:
            model = make_stand_in(self.structure, self.device, training=training)
            reseed_torch(0)
            with self._precision.autocast(), torch.compiler.set_stance("force_eager"):
                yield model
        finally:
            restore_rng_state()

    def _record(self, inputs: Any, tracker: _SourceTracker, training: bool) -> Trace:
        calls: list[LayerCall] = []
        counts = Counter[str]()
        is_chain = self.layers.is_chain
        is_first = not self._indices

        def record(name: str, layer: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            key = (name, counts[name])
            sources = tracker.find((args, kwargs))
            counts[name] += 1
            index = self._indices.setdefault(key, len(calls)) if is_first else self._indices.get(key, -1)
            if index <= (calls[-1].index if calls else -1):
                raise make_order_error(name)
            with disable_current_modes():
                leaves, structure = tree_flatten(layer(*args, **kwargs))
                torch.clear_autocast_cache()  # It would collect a 16-bit copy of all weights.
                leaves = [_copy_without_graph(leaf) if isinstance(leaf, Tensor) else leaf for leaf in leaves]
                outputs = list(map(_describe_output, leaves))
            for number, leaf in enumerate(leaves):
                if isinstance(leaf, Tensor):
                    tracker.add(leaf, {(len(calls), number)})
                elif is_chain and not isinstance(leaf, _CONSTANTS) and index + 1 < len(self.layers.names):
                    raise TaskError(
                        f"Task: layer {name!r} returns a {type(leaf).__name__}, but only tensors can pass between "
                        "pipeline stages. Make it return a tensor, or a tuple or dict of tensors."
                    )
            calls.append(LayerCall(name, index, sources, outputs, structure))
            return tree_unflatten(leaves, structure)

        with self.use_stand_in(training=training) as model, torch.set_grad_enabled(training):
            for name, param in model.named_parameters():
                tracker.add(param, {name})
            inputs = clone_inputs(inputs)
            with nullcontext() if is_chain else tracker:
                outputs = dataclass_to_dict(self.layers.run(model, inputs, record))
            _check_buffers(model, tracker)
        if not is_chain and not any(isinstance(leaf, Tensor) for leaf in tree_leaves(outputs)):
            raise TaskError(
                "Task: in a pipeline, the model must return tensors, or tuples, lists, dicts or a dataclass of them, "
                f"but it returned a {type(outputs).__name__}."
            )
        return Trace(calls, tracker.find(outputs))


class _SourceTracker(TorchDispatchMode):
    """Follows activations and parameters through the outer code. Views of one storage have the same sources.

    Args:
        draw: The value of each single random number, on which the outer code might branch.
    """

    def __init__(self, draw: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.has_drawn = False
        self._draw = draw
        self._sources: Any = WeakIdKeyDictionary()
        self._read: set[Source] = set()
        """The sources of values that have become Python numbers. Everything after that may depend on them."""

    def add(self, tensor: Tensor, sources: set[Source]) -> None:
        self._sources.setdefault(_get_storage(tensor), set()).update(sources)

    def find(self, value: Any) -> frozenset[Source]:
        return frozenset(self._read | self.find_direct(value))

    def find_direct(self, value: Any) -> set[Source]:
        tensors = [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]
        return {source for tensor in tensors for source in self._sources.get(_get_storage(tensor), ())}

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        if name == "rand" and result.numel() == 1:
            self.has_drawn = True
            return result.fill_(self._draw)
        if name.endswith("_like") or name.startswith("new_"):  # These use only the shape and dtype.
            return result
        sources = self.find_direct((args, kwargs))
        for leaf in tree_leaves(result):
            if isinstance(leaf, Tensor):
                self.add(leaf, sources)
            elif leaf is not None:
                self._read |= sources
        return result


def make_order_error(name: str) -> TaskError:
    """Return the error for a model that calls or omits a layer unexpectedly."""
    return TaskError(
        f"Task: a pipeline needs the model to call the same layers in the same order for every batch, but that changed "
        f"at {name!r}. Move the condition into a layer, or remove parallelism.pipeline."
    )


def get_shape_signature(value: Any) -> tuple[Any, ...]:
    """Return a hashable key that is equal for inputs with the same structure, shapes and dtypes."""
    if isinstance(value, Tensor):
        return (value.shape, value.dtype)
    if isinstance(value, Mapping):
        return tuple((k, get_shape_signature(v)) for k, v in sorted(value.items()))
    return tuple(map(get_shape_signature, value)) if isinstance(value, (list, tuple)) else (type(value),)


def clone_inputs(inputs: Any) -> Any:
    """Copy the tensors of a microbatch, which the model may change in place and which is used more than once."""
    if isinstance(inputs, Tensor):
        return inputs.clone()
    if isinstance(inputs, Mapping):
        return replace_items(inputs, {key: clone_inputs(value) for key, value in inputs.items()})
    return tree_map_only(Tensor, torch.clone, inputs)


def _check_no_layer_drop(trace: Trace, other: Trace) -> None:
    if dropped := {call.name for call in trace.calls} ^ {call.name for call in other.calls}:
        raise TaskError(
            f"Task: the model skips {min(dropped)!r} at random, but a pipeline needs the same layers in every step. "
            "Turn layer drop off (layerdrop=0 in a transformers configuration), or remove parallelism.pipeline."
        )


def _check_buffers(model: nn.Module, tracker: _SourceTracker) -> None:
    for name, buffer in model.named_buffers():
        if tracker.find_direct(buffer):
            raise TaskError(
                f"Task: the model updates the buffer {name!r} outside its layers, so each pipeline stage would get "
                f"another value. Move the buffer and its update into a submodule, or {USE_SHARD}."
            )


def _get_storage(tensor: Tensor) -> object:
    return tensor.untyped_storage() if tensor.layout is torch.strided else tensor


def _copy_without_graph(tensor: Tensor) -> Tensor:
    """Return a copy that keeps no activations alive. It is not a leaf, so in-place operations are allowed."""
    return tensor.detach().requires_grad_(tensor.requires_grad).clone()


def _describe_output(leaf: Any) -> Any:
    if isinstance(leaf, Tensor):
        return torch.empty(leaf.shape, dtype=leaf.dtype, device="meta", requires_grad=leaf.requires_grad)
    return leaf if isinstance(leaf, _CONSTANTS) else None


def _read_clock(device: torch.device) -> float:
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()
