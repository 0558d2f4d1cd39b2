"""Lets a trial run the task's own model and loss before training, without leaving a trace in them.

A trial on a copy would miss what a loss or a hook reaches through a closure. The real objects therefore run, and all
that a pass may change is put back afterwards. Results are compared as *sketches*: a few hundred sums of a tensor's
values, which change when the values or their order change, and need little memory.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import Kind
from disttrain_runtime.recovery.tracking.watchers import have_same_items
from disttrain_runtime.task.rng import capture_rng_state
from disttrain_runtime.task.strategies.materialize.tensors import ModuleStructure, list_model_tensors
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from disttrain_runtime.torch_compat.modules import HOOK_TABLES

_LARGE_MODEL_BYTES = 128 << 20
_MAX_COPIED_BYTES = 256 << 20
_SKETCH_SIZE = 251
"""A prime, so that the rows of a matrix do not line up."""
_TOLERANCE, _HALF_TOLERANCE = 1e-3, 5e-2
"""The allowed relative error with 32 and with 16 bits."""
SMALL_GRADIENT = 1e-2
"""Gradients below this fraction of the largest one may be rounding errors, as for the bias of an attention key."""
_PERIOD = 65521
"""The random weights repeat after this many, which is a prime so that the rows of a matrix differ."""
_DROPOUT_LAYERS = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout, nn.FeatureAlphaDropout)


def is_large(model: nn.Module) -> bool:
    """Return whether a copy of the model's parameters would be a noticeable cost."""
    return sum(param.nbytes for param in model.parameters()) >= _LARGE_MODEL_BYTES


def make_sketch(tensor: Tensor) -> Tensor:
    """Return the sketch of this rank's part of a tensor, in at least 32 bits."""
    values = to_local(tensor.detach()).to_dense().flatten()
    dtype = torch.promote_types(values.dtype, torch.float32)
    whole = len(values) - len(values) % _SKETCH_SIZE
    sketch = values[:whole].view(-1, _SKETCH_SIZE).sum(0, dtype=dtype)
    sketch[: len(values) - whole] += values[whole:]
    return sketch


def is_different(sketch: Tensor, reference: Tensor, floor: float = 0.0, *, is_half: bool) -> bool:
    """Return whether two sketches differ by more than rounding. A smaller norm than `floor` counts as `floor`."""
    tolerance = _HALF_TOLERANCE if is_half else _TOLERANCE
    return float((sketch - reference).norm()) > tolerance * max(float(reference.norm()), floor)


def disable_dropout(model: nn.Module) -> None:
    """Put the dropout layers into evaluation mode. The caller restores the modes."""
    for module in model.modules():
        if isinstance(module, _DROPOUT_LAYERS):
            module.training = False


def capture_objects(*roots: object) -> Callable[[], None]:
    """Return a function that undoes what forward passes change in the objects that are reachable from the roots.

    That covers attributes, closures, containers, generators, hooks and modes. It also covers the values of tensors
    that are not trained, from the smallest one up to a total of 256 MiB.
    """
    graph = ObjectGraph({}, {})
    graph.add({str(index): root for index, root in enumerate(roots)})
    graph.add_rest()
    variables = [(scope, scope.read()) for scope in graph.scopes.values()]
    modules = [(module, module.training) for module in graph.list_modules().values()]
    # A library may add hooks in the first pass, and set a flag that says so. The two must be undone together.
    containers = [
        table for module, _ in modules for name in HOOK_TABLES if (table := vars(module).get(name)) is not None
    ]
    containers += [value for path, value in graph.by_kind[Kind.CONTAINER].items() if path not in graph.data]
    items = [(container, kinds.copy_items(container)) for container in containers]
    generators = [(each, kinds.read_generator(each)) for each in graph.by_kind[Kind.GENERATOR].values()]
    tensors = [(tensor, tensor.clone()) for tensor in _select_copied(graph.by_kind[Kind.TENSOR].values())]

    def restore() -> None:
        for scope, before in variables:
            for name in (each for each in before.keys() | scope.read().keys() if each not in scope.ignored):
                scope.set(name, before.get(name, MISSING))
        for module, mode in modules:
            module.training = mode
        for container, contents in items:
            if not have_same_items(container, contents):
                kinds.replace_items(container, contents)
        for generator, state in generators:
            kinds.write_generator(generator, state)
        for tensor, values in tensors:
            if tensor.shape == values.shape and not torch.equal(tensor, values):
                tensor.copy_(values)

    return restore


def _select_copied(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    # The type comes first, because any use of a reference to a released tensor raises an error.
    plain = [each for each in tensors if type(each) in (Tensor, nn.Parameter, DTensor) and not each.requires_grad]
    local = [to_local(each.detach()) for each in plain if each.layout is torch.strided and not each.is_meta]
    room = _MAX_COPIED_BYTES
    for tensor in sorted(local, key=Tensor.numel):
        if (room := room - tensor.nbytes) >= 0:
            yield tensor


@contextmanager
def use_trial_weights(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Give an unpartitioned model other tensors on `device` inside the block, and undo all changes to its modules.

    A small model gets copies of its values. The parameters of a large one, which may not fit on this rank, are views of
    a few buffers of random numbers. So are parameters without values, and zeros, which would hide other gradients.
    """
    tensors = list_model_tensors(model)
    originals = [tensor.get_current() for tensor in tensors]
    structure = ModuleStructure(model.modules())
    restore_rng_state = capture_rng_state()
    is_copied = not is_large(model)
    pools: dict[tuple[torch.dtype, float], Tensor] = {}
    try:
        # The largest parameter comes first, so that it determines the size of its pool.
        for tensor, original in sorted(zip(tensors, originals, strict=True), key=lambda pair: -pair[1].numel()):
            if not tensor.is_parameter:
                tensor.install(original.to(device))
            elif type(original) is nn.Parameter and original.is_floating_point():  # Quantized ones are kept.
                if is_copied and not original.is_meta and original.any():
                    values = original.detach().to(device, copy=True)
                else:
                    values = _make_random_weights(original, tensor.names[0], device, pools)
                tensor.install(nn.Parameter(values, original.requires_grad))
                vars(tensor.get_current()).update(vars(original))
        with torch.compiler.set_stance("force_eager"):
            yield
    finally:
        for tensor, original in zip(tensors, originals, strict=True):
            tensor.install(original)  # TorchScript keeps its tensors outside the structure.
        structure.restore()
        restore_rng_state()


def _make_random_weights(
    like: Tensor, name: str, device: torch.device, pools: dict[tuple[torch.dtype, float], Tensor]
) -> Tensor:
    # With a fixed scale, the samples would become indistinguishable in a narrow model, and overflow in a wide one.
    inputs = max(1, math.prod(like.shape[1:])) if like.dim() > 1 else 256
    scale = 2.0 ** -math.ceil(math.log2(inputs) / 2)
    if (key := (like.dtype, scale)) not in pools:
        numbers = torch.randn(_PERIOD, generator=torch.Generator().manual_seed(0)) * scale
        pools[key] = numbers.to(device, like.dtype).repeat(like.numel() // _PERIOD + 1)
    values = pools[key][: like.numel()].view(like.shape).data  # It must not share its version counter with the pool.
    if like.dim() == 1 and name.endswith("weight"):  # A small scale in each norm would make activations vanish.
        return values + 1
    return values
