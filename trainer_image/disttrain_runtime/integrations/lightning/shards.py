"""The state of one rank under `ModelParallelStrategy`, whose parameters are a mixture of DTensors and plain tensors.

A snapshot has the local tensors. A checkpoint is Lightning's, so that another mesh can load it, and each rank adds a
supplement with the state that torch.distributed.checkpoint would get wrong.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.state.dtensors import describe_shard, get_local_tensor, is_dtensor, load_local_tensors
from disttrain_runtime.recovery.state.rank_state import export_weights
from disttrain_runtime.serialization.digests import compute_checksums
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
            # The gradient of the repeated batch has the right placements, which may not be the parameter's.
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
    """Return which parameters have optimizer state, and the tensors on which replicas disagree. Collective."""
    parameters = list_sharded_parameters(trainer.lightning_module)
    tensors = _list_replicated(trainer)
    own = dict(zip(tensors, compute_checksums([[tensor] for tensor in tensors.values()]), strict=True))
    agreed = json.loads(group.reduce_bytes_async(json.dumps(own).encode(), _merge_checksums)())
    return {
        "stepped": [name for name, p in parameters.items() if any(o.state.get(p) for o in trainer.optimizers)],
        "own": {key: tensor for key, tensor in tensors.items() if agreed[key] is None},  # Lightning saves one replica.
    }


def _merge_checksums(messages: Sequence[bytes]) -> bytes:
    merged: dict[str, str | None] = {}
    for message in messages:
        for key, checksum in json.loads(message).items():
            merged[key] = checksum if merged.get(key, checksum) == checksum else None
    return json.dumps(merged).encode()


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
        live = _list_replicated(trainer)
        load_local_tensors(live, {key: value for key, value in supplement["own"].items() if key in live})
    return checkpoint


def _list_replicated(trainer: Any) -> dict[str, Tensor]:
    """Return the local weights and optimizer state that torch takes for equal on all ranks that have the same key."""
    parameters = list_sharded_parameters(trainer.lightning_module)
    tensors: dict[str, Any] = export_weights(trainer.lightning_module) | parameters
    for index, optimizer in enumerate(trainer.optimizers):
        for name, parameter in parameters.items():
            if isinstance(state := optimizer.state.get(parameter), dict) and _has_replicas(
                parameter, trainer.world_size
            ):
                tensors |= {f"{name}/{index}/{key}": value for key, value in state.items()}
    return {
        f"{name} {describe_shard(value)}": get_local_tensor(value).detach()
        for name, value in tensors.items()
        if type(get_local_tensor(value)) in (Tensor, nn.Parameter) and _has_replicas(value, trainer.world_size)
    }


def _has_replicas(tensor: Any, world_size: int) -> bool:
    return (
        not is_dtensor(tensor)
        or tensor.device_mesh.size() < world_size
        or any(p.is_replicate() for p in tensor.placements)
    )
