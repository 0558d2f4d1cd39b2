"""Lets `TrainingContext` work with the objects that Hugging Face Accelerate has prepared, without importing it."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from torch.utils.data import DataLoader

from disttrain_runtime.errors import UsageError

_UNSUPPORTED_BACKENDS = ("DEEPSPEED", "MEGATRON_LM", "XLA")


def is_accelerator(obj: object) -> bool:
    """Return whether `obj` is an `accelerate.Accelerator`."""
    return _is_instance(obj, "accelerate.accelerator", "Accelerator")


def is_prepared_loader(obj: object) -> bool:
    """Return whether `obj` is a data loader that `Accelerator.prepare` has returned."""
    return _is_instance(obj, "accelerate.data_loader", "DataLoaderAdapter")


def is_dispatcher(obj: object) -> bool:
    """Return whether `obj` is a prepared loader with which rank zero loads the batches of all ranks."""
    return _is_instance(obj, "accelerate.data_loader", "DataLoaderDispatcher")


def expand_accelerators(state: Mapping[str, Any]) -> dict[str, Any]:
    """Replace an `Accelerator` in the state with the objects that its `save_state` would save, except data loaders.

    They are named `model`, `optimizer`, `scheduler`, `scaler` and `custom`, and further ones `model_1` and so on.

    Raises:
        UsageError: The accelerator uses an unsupported backend, or it is missing although its optimizer needs it.
    """
    objects = {name: obj for name, obj in state.items() if not is_accelerator(obj)}
    accelerators = [obj for obj in state.values() if is_accelerator(obj)]
    for name, obj in objects.items():
        is_prepared = _is_instance(obj, "accelerate.optimizer", "AcceleratedOptimizer")
        if is_prepared and not accelerators and (obj.scaler is not None or obj.gradient_state.num_steps > 1):
            raise UsageError(
                f"state[{name!r}] depends on the gradient accumulation or the loss scale of its Accelerator, which "
                'would not be restored. Add it to the state, as in {"accelerator": accelerator}'
            )
    for accelerator in accelerators:
        if accelerator.distributed_type.value in _UNSUPPORTED_BACKENDS:
            raise UsageError(
                f"TrainingContext does not support Accelerate with {accelerator.distributed_type.value}. Use DDP or "
                "FSDP2, or resume with accelerator.load_state()"
            )
        kinds = {
            "model": accelerator._models,
            "optimizer": accelerator._optimizers,
            "scheduler": accelerator._schedulers,
            "scaler": [accelerator.scaler] if accelerator.scaler is not None else [],
            "custom": accelerator._custom_objects,
        }
        for kind, prepared in kinds.items():
            for obj in prepared:
                if not any(obj is known for known in objects.values()):
                    names = (f"{kind}_{number}" if number else kind for number in range(len(objects) + 1))
                    objects[next(name for name in names if name not in objects)] = obj
    return objects


def reset_accumulation(accelerator: Any) -> None:
    """Put the accelerator into the state that it has after an optimizer step, which is where training resumes."""
    accelerator.step = 0
    accelerator.gradient_state._set_sync_gradients(True)
    accelerator.gradient_state.dataloader_references = [None]  # An interrupted loader never removes itself.


def get_base_loader(loader: Any) -> DataLoader[Any] | None:
    """Return the plain loader with this rank's batches inside a prepared loader, or None if there is none."""
    is_shard = _is_instance(loader, "accelerate.data_loader", "DataLoaderShard")
    return loader.base_dataloader if is_shard and not loader.skip_batches else None


def replace_base_loader(loader: Any, base: DataLoader[Any]) -> Iterable[Any]:
    """Return a copy of a prepared loader that takes its batches from `base`, whose order is already decided."""
    result: Any = object.__new__(type(loader))
    vars(result).update(vars(loader), base_dataloader=base, rng_types=None)
    return result  # type: ignore[no-any-return]


def deals_batches_in_turns(loader: object) -> bool:
    """Return whether the ranks take turns at the batches of one order that does not depend on their number."""
    sampler: Any = getattr(loader, "batch_sampler", None)
    return _is_instance(sampler, "accelerate.data_loader", "BatchSamplerShard") and not sampler.split_batches


def _is_instance(obj: object, module: str, name: str) -> bool:
    # A prepared loader reports the class of the loader that it wraps as its `__class__`.
    return issubclass(type(obj), getattr(sys.modules.get(module), name, ()))
