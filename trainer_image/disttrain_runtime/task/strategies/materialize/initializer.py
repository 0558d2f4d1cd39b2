"""Initialization of a model on the meta device, one layer at a time.

Initializers are written for whole tensors: they compute a fan-in from the shape, zero the row of the padding token, or
copy a table of sinusoids. So every rank runs the initializer of every module on full tensors, which exist only while
they are used, and keeps its own part of them. The values are therefore the same under every strategy and for any number
of ranks, and a rank needs memory for its shard and for the largest layer.

Values that a rank does not know are NaN. That reveals a tensor that nothing initializes, and an initializer that reads
another rank's part.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies.materialize.tensors import ModelTensor, is_reference, redirect
from disttrain_runtime.task.strategies.parallel.dtensor import copy_from_full, copy_to_full, to_local
from disttrain_runtime.torch_compat.modules import RESET_PARAMETERS
from disttrain_runtime.torch_compat.tensors import count_storage_users

Initializer = Callable[[nn.Module], object]


@torch.no_grad()
def initialize_tensors(
    model: nn.Module, tensors: Sequence[ModelTensor], wanted: Collection[ModelTensor], initializer: Initializer | None
) -> list[ModelTensor]:
    """Initialize this rank's part of some tensors, first as their layers do by default and then with `initializer`.

    Args:
        model: The unpartitioned model. The objects in its slots are replaced.
        tensors: All tensors of the model, pinned to the objects that receive the values.
        wanted: The tensors that are initialized. It is the same on all ranks.
        initializer: `Task.initializer`.

    Returns:
        The wanted tensors for which this rank has not got valid values.

    Raises:
        TaskError: The model has an initialization of its own that cannot be run.
    """
    scratch = _FullTensors(tensors, wanted)
    modules = [(module, owner) for module, owner in _list_modules(model, None) if scratch.is_needed(module)]
    for module, owner in modules:
        scratch.run(partial(_initialize_by_default, owner=owner), module)
        if is_peft_tuner(module) and scratch.has_wanted_parameter(module):
            scratch.run(_initialize_adapters, module)
        elif initializer is None and owner is None and scratch.has_wanted_parameter(module):
            _check_no_own_initializer(module)
    if initializer is not None:
        for module, _ in modules:
            scratch.run(initializer, module)
    return [tensor for tensor in tensors if tensor in wanted and not scratch.is_valid(tensor)]


def is_transformers_model(module: nn.Module) -> bool:
    """Return whether the module is a `transformers.PreTrainedModel`, without importing that library."""
    return isinstance(module, getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ()))


def is_peft_tuner(module: nn.Module) -> bool:
    """Return whether the module is the wrapper through which peft has put adapters into a model."""
    return isinstance(module, getattr(sys.modules.get("peft.tuners.tuners_utils"), "BaseTuner", ()))


class _FullTensors:
    """Puts references into the model, behind which full tensors are created on demand."""

    def __init__(self, tensors: Sequence[ModelTensor], wanted: Collection[ModelTensor]) -> None:
        self._wanted = wanted
        self._full: dict[ModelTensor, Tensor] = {}
        self._stored: set[ModelTensor] = set()
        self._kept: Collection[ModelTensor] = ()
        self._references = {tensor: redirect(tensor.make_meta(), partial(self._expand, tensor)) for tensor in tensors}
        self._entries = {id(reference): tensor for tensor, reference in self._references.items()}
        for tensor, reference in self._references.items():
            tensor.install(reference)

    def is_needed(self, module: nn.Module) -> bool:
        """Return whether a wanted tensor is in the module or below it."""
        return any(tensor in self._wanted for tensor in self._list_tensors(module))

    def has_wanted_parameter(self, module: nn.Module) -> bool:
        """Return whether a wanted parameter is in the module or below it."""
        return any(tensor.is_parameter and tensor in self._wanted for tensor in self._list_tensors(module))

    def run(self, initializer: Initializer, module: nn.Module) -> None:
        """Call an initializer on a module, and store this rank's part of the written values."""
        tensors = self._list_tensors(module)
        self._kept = self._list_tensors(module, recurse=False)
        initializer(module)
        for tensor in tensors:
            self._adopt_assignment(tensor)
        for tensor in list(self._full):
            self._store(tensor)

    def is_valid(self, tensor: ModelTensor) -> bool:
        """Return whether an initializer has written all of this rank's part of a tensor."""
        return tensor in self._stored and not any(to_local(local).isnan().any() for local in tensor.list_local())

    def _list_tensors(self, module: nn.Module, *, recurse: bool = True) -> list[ModelTensor]:
        found = chain(module.parameters(recurse), module.buffers(recurse))
        return [self._entries[id(reference)] for reference in found if id(reference) in self._entries]

    def _expand(self, tensor: ModelTensor) -> Tensor:
        if tensor not in self._full:
            # One call may go through all tensors of the model, so the tensors that it has finished with are dropped
            # now.
            for other in [t for t in self._full if t not in self._kept and count_storage_users(self._full[t]) == 1]:
                self._store(other)
            template = tensor.template
            unknown = torch.nan if template.is_floating_point() or template.is_complex() else 0
            self._full[tensor] = torch.full(template.shape, unknown, dtype=template.dtype, device="cpu")
            if tensor in self._stored:
                for local in tensor.list_local():
                    copy_to_full(self._full[tensor], local)
        return self._full[tensor].detach().requires_grad_(tensor.template.requires_grad)

    def _store(self, tensor: ModelTensor) -> None:
        full = self._full.pop(tensor)
        if tensor in self._wanted:
            self._stored.add(tensor)
            for local in tensor.list_local():
                copy_from_full(local, full)

    def _adopt_assignment(self, tensor: ModelTensor) -> None:
        """Take the values of a new tensor that the initializer has assigned to the attribute."""
        reference = self._references[tensor]
        for module, key in tensor.slots:
            assigned: Any = getattr(module, key, None)
            if assigned is reference:
                continue
            if not isinstance(assigned, Tensor) or is_reference(assigned) or assigned.shape != tensor.template.shape:
                raise TaskError(
                    f"Task: the initializer removes, resizes or ties {tensor.names[0]!r}, but it may only set values. "
                    "Change the model's structure where it is built"
                )
            self._expand(tensor).copy_(assigned)
            tensor.install(reference)


def _list_modules(module: nn.Module, owner: nn.Module | None) -> Iterator[tuple[nn.Module, nn.Module | None]]:
    """Yield the modules in the order of `nn.Module.apply`, each with the nearest transformers model around it."""
    owner = module if is_transformers_model(module) else owner
    for child in module.children():
        yield from _list_modules(child, owner)
    yield module, owner


def _initialize_by_default(module: Any, owner: Any) -> None:
    """Repeat the initialization by the module's constructor, or by its transformers model, on a real device."""
    if owner is not None:
        owner._init_weights(module)
    elif callable(reset := getattr(module, "reset_parameters", None) or getattr(module, RESET_PARAMETERS, None)):
        reset()


def _initialize_adapters(model: Any) -> None:
    """Initialize the LoRA layers that a peft tuner has added."""
    for name, config in model.peft_config.items():
        method = getattr(config, "init_lora_weights", None)
        if method not in (True, False, "gaussian") or getattr(config, "use_dora", False):
            raise TaskError(
                f"Task: the peft adapter {name!r} cannot be initialized on the meta device, where only LoRA with "
                "init_lora_weights=True, False or 'gaussian' is supported. Build the model on the CPU"
            )
        for layer in model.modules():
            if hasattr(layer, "reset_lora_parameters"):
                for adapter in (table[name] for table in (layer.lora_A, layer.lora_B) if name in table):
                    adapter.reset_parameters()
                layer.reset_lora_parameters(name, method)


def _check_no_own_initializer(module: nn.Module) -> None:
    """Refuse to use the layers' defaults for a model whose constructor has probably overridden them."""
    for name in ("init_weights", "_init_weights"):
        if callable(getattr(type(module), name, None)):
            raise TaskError(
                f"Task: the model is on the meta device, and {type(module).__name__}.{name} would not be called. Set "
                "initializer to a function that initializes the module that it is given, as for model.apply, or set "
                "pretrained to the model's safetensors files"
            )
