"""The state of one rank under `ModelParallelStrategy`, whose parameters are a mixture of DTensors and plain tensors.

A snapshot has the local tensors. A checkpoint is Lightning's, so that another mesh can load it, and each rank adds a
supplement with what torch.distributed.checkpoint would get wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.dtensors import is_dtensor, load_local_tensors
from disttrain_runtime.recovery.rank_state import export_weights
from disttrain_runtime.recovery.weights import digest_tensors
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters, reshard


def read_state_dict(model: nn.Module) -> dict[str, Any]:
    """Return the state dict for `on_save_checkpoint`. The strategy would gather it, or copy it to the host."""
    from torch.distributed.checkpoint.state_dict import get_model_state_dict

    reshard(model)
    return get_model_state_dict(model)


def load_gradients(model: nn.Module, gradients: Mapping[str, Tensor]) -> None:
    """Replace this rank's part of each gradient, and remove the other gradients."""
    for name, parameter in list_sharded_parameters(model).items():
        if name not in gradients:
            parameter.grad = None
        elif is_dtensor(parameter):
            # The gradient of the repeated batch has the right placements, which may not be those of the parameter.
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            load_local_tensors({name: parameter.grad}, {name: gradients[name]})
        else:
            parameter.grad = gradients[name].to(parameter.device)


@contextmanager
def keep_optimizers_empty(trainer: Any) -> Iterator[None]:
    """Undo the step with which torch creates the state of a new optimizer in order to save it."""
    empty = [optimizer for optimizer in trainer.optimizers if not optimizer.state]
    try:
        yield
    finally:
        for optimizer in empty:
            optimizer.state.clear()


def capture_supplement(trainer: Any, group: Group) -> dict[str, Any]:
    """Return which parameters have optimizer state, and the plain ones if the ranks disagree on them. Collective."""
    parameters = list_sharded_parameters(trainer.lightning_module)
    plain = _list_plain_tensors(trainer)
    digest = digest_tensors(list(plain.values()))[0]
    are_equal = sum(group.all_reduce_max([digest, -digest])) == 0
    return {
        "stepped": [name for name, p in parameters.items() if any(o.state.get(p) for o in trainer.optimizers)],
        "plain": {} if are_equal else plain,  # Lightning saves those of one rank.
    }


def load_checkpoint(
    trainer: Any, supplement: Mapping[str, Any], is_resized: bool, load: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Call the strategy's `load`, and apply the result of `capture_supplement`. Collective."""
    model = trainer.lightning_module
    reshard(model)
    stepped = set(supplement["stepped"])
    flags = [(name, parameter, parameter.requires_grad) for name, parameter in model.named_parameters()]
    try:
        # torch expects optimizer state for exactly the parameters that require a gradient.
        for name, parameter, _ in flags:
            parameter.requires_grad_(name in stepped)
        checkpoint = load(*args, **kwargs)
    finally:
        for _, parameter, flag in flags:
            parameter.requires_grad_(flag)
    if not is_resized:
        plain = _list_plain_tensors(trainer)
        load_local_tensors(plain, {name: value for name, value in supplement["plain"].items() if name in plain})
    return checkpoint


def _list_plain_tensors(trainer: Any) -> dict[str, Tensor]:
    """Return the weights that are no DTensors, and their optimizer state."""
    parameters = list_sharded_parameters(trainer.lightning_module)
    tensors = export_weights(trainer.lightning_module) | parameters
    for index, optimizer in enumerate(trainer.optimizers):
        for name, parameter in parameters.items():
            state = optimizer.state.get(parameter)
            if isinstance(state, dict) and not is_dtensor(parameter):
                tensors |= {f"{name}/{index}/{key}": value for key, value in state.items()}
    return {name: value.detach() for name, value in tensors.items() if type(value) in (Tensor, nn.Parameter)}
