"""Discovery of a model's layer structure, and activation checkpointing.

Sequence parallelism needs the model as a chain of layers, and pipelines have less to do for one. FSDP and activation
checkpointing need only its repeated blocks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from disttrain_runtime.errors import TaskError
from disttrain_runtime.torch_compat.autograd import is_backward_running, is_transform_active
from disttrain_runtime.torch_compat.modules import get_buffer_table, get_non_persistent_names

STAGES = "stages"
"""Name of the method by which a model that is not an `nn.Sequential` lists its layers in execution order."""


def get_layer_chain(model: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return the result of `find_chain` for sequence parallelism.

    Raises:
        TaskError: The model is not a chain, or two layers share a parameter.
    """
    if (chain := find_chain(model)) is None:
        raise TaskError(
            f"Task: parallelism.sequence needs a chain of layers, but the model is a {type(model).__name__}. Make it "
            f"an nn.Sequential, add a method {STAGES}() that lists its modules in execution order, or remove sequence."
        )
    _check_no_shared_parameters(chain)
    return chain


def find_chain(model: nn.Module) -> list[tuple[str, nn.Module]] | None:
    """Return the model's layers with their qualified names if each feeds the next, and otherwise None.

    Raises:
        TaskError: The model's list of layers does not match its modules and parameters.
    """
    list_layers = getattr(model, STAGES, None)
    if callable(list_layers) and not isinstance(list_layers, nn.Module):
        layers = list(list_layers())
    elif isinstance(model, nn.Sequential) and type(model).forward is nn.Sequential.forward:
        layers = list(model)
    else:
        return None
    names = {module: name for name, module in model.named_modules()}
    missing = [type(layer).__name__ for layer in layers if layer not in names]
    if missing:
        raise TaskError(
            f"Task: the model's {STAGES}() returns a {missing[0]} that is not one of its submodules. "
            "Assign the module to an attribute of the model."
        )
    owned = {id(parameter) for layer in layers for parameter in layer.parameters()}
    for name, parameter in model.named_parameters():
        if id(parameter) not in owned:
            raise TaskError(
                f"Task: parameter {name!r} belongs to none of the model's layers. Move it into one of them."
            )
    return [(names[layer], layer) for layer in layers]


def find_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the elements with parameters of the outermost module lists and sequences, or else the model itself."""
    selected: list[nn.Module] = []
    for module in model.modules():
        if isinstance(module, (nn.Sequential, nn.ModuleList)) and not _is_inside(module, selected):
            selected += [child for child in module if any(True for _ in child.parameters())]
    return list(dict.fromkeys(selected)) or [model]  # A block that is used several times is listed once.


def apply_activation_checkpointing(blocks: Sequence[nn.Module]) -> None:
    """Make each block store only its inputs and recompute its activations in the backward pass.

    The recomputation draws the same random numbers. See Chen et al. 2016, "Training Deep Nets with Sublinear Memory
    Cost".
    """
    for block in blocks:
        buffers = [
            (module, name)
            for module in block.modules()
            for name, _ in module.named_buffers(recurse=False)
            if name not in get_non_persistent_names(module)
        ]
        forward = partial(_call_with_buffers, block.forward, buffers) if buffers else block.forward
        block.forward = partial(_run_checkpointed, forward)


def is_recomputing() -> bool:
    """Return whether this forward pass runs inside a backward pass."""
    return is_backward_running()


def _run_checkpointed(forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    # Opacus uses functorch for layers that it has no formula for, and functorch does not support checkpointing.
    if is_transform_active() or not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    if any(map(_is_cache, (*args, *kwargs.values()))):
        # The block appends to the cache, so its recomputation needs the cache as it is now. Passing none instead
        # would change the result of models that read it in training, as with prefix tuning.
        forward = partial(_call_with_cache, forward, [(args, kwargs)])
        args, kwargs = _copy_caches(args, kwargs)
    # PyTorch saves the RNG state only of devices that it finds in positional arguments, so kwargs is passed as one.
    return checkpoint(_call, forward, kwargs, *args, use_reentrant=False)


def _call(forward: Callable[..., Any], kwargs: Mapping[str, Any], *args: Any) -> Any:
    return forward(*args, **kwargs)


def _call_with_buffers(
    forward: Callable[..., Any], buffers: Sequence[tuple[nn.Module, str]], /, *args: Any, **kwargs: Any
) -> Any:
    """Call a block. A recomputation gets copies of its buffers, so that running statistics count each batch once."""
    if torch.compiler.is_compiling() or not is_recomputing():
        return forward(*args, **kwargs)
    originals = [(module, name, module.get_buffer(name)) for module, name in buffers]
    try:
        for module, name, value in originals:
            get_buffer_table(module)[name] = value.clone()
        return forward(*args, **kwargs)
    finally:
        for module, name, value in originals:
            get_buffer_table(module)[name] = value


def _call_with_cache(forward: Callable[..., Any], originals: list[Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a block with the original arguments the first time, and afterwards with new copies of the given caches."""
    args, kwargs = originals.pop() if originals else _copy_caches(args, kwargs)
    return forward(*args, **kwargs)


def _is_cache(value: object) -> bool:
    """Return whether this is one of transformers' key-value caches, or a layer of one."""
    bases = type(value).__mro__
    return any("Cache" in base.__name__ and base.__module__.startswith("transformers.") for base in bases)


def _copy_caches(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    return (
        tuple(_copy_structure(value) if _is_cache(value) else value for value in args),
        {name: _copy_structure(value) if _is_cache(value) else value for name, value in kwargs.items()},
    )


def _copy_structure(value: Any) -> Any:
    """Copy a cache with its layers, lists and dicts. Tensors are shared, because a cache grows by replacing them."""
    if type(value) is list:
        return [_copy_structure(item) for item in value]
    if type(value) is dict:
        return {key: _copy_structure(item) for key, item in value.items()}
    if not _is_cache(value):
        return value
    result = copy(value)
    vars(result).update(_copy_structure(vars(value)))
    return result


def _is_inside(module: nn.Module, blocks: Sequence[nn.Module]) -> bool:
    return any(module is layer for block in blocks for layer in block.modules())


def _check_no_shared_parameters(chain: Sequence[tuple[str, nn.Module]]) -> None:
    owners: dict[int, int] = {}
    for index, (name, layer) in enumerate(chain):
        for parameter in layer.parameters():
            if (owner := owners.setdefault(id(parameter), index)) != index:
                raise TaskError(
                    f"Task: layers {chain[owner][0]!r} and {name!r} share a parameter, which parallelism.sequence "
                    "does not support. Combine them into one module, or untie them."
                )
