"""Makes the trainer's loader restore all of the weights that the model had when a checkpoint was saved.

`save_pretrained` writes many models in the format of their first release, with other names and with fused weights
split. `from_pretrained` converts them back, but the trainer calls `load_state_dict(strict=False)` and skips them.
`convert_loaded_weights` adds that conversion, so the files stay as they are and a subclass keeps its own loader.

The checkpoint of an adapter omits the base model, even if a part of it is trained or was initialized at random.
Verified checkpoints hold such weights in a file of their own.
"""

from __future__ import annotations

import copy
import importlib
import importlib.util
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.recovery.state.buffers import fit_buffers, list_buffers
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value
from disttrain_runtime.torch_compat.modules import COMPILED_MODULE

OMITTED_WEIGHTS_FILE = "disttrain_weights"
"""It is in the safetensors format, without the suffix by which other tools would take it for a part of the model."""
MAX_FROZEN_BYTES = 64 * 1024 * 1024
"""The most that a checkpoint holds of frozen weights of unknown origin, which may be a whole pretrained model."""

_LOAD_WEIGHTS = Patch("torch.nn:Module.load_state_dict", feature=Feature.TRAINER, scope=Scope.BLOCK)


@dataclass(slots=True)
class LoadedNames:
    """The names that the trainer has offered to the model in loads that are not strict."""

    accepted: set[str] = field(default_factory=set)
    skipped: set[str] = field(default_factory=set)

    def find_missing(self, model: nn.Module, checkpoint: Path) -> list[str]:
        """Return the trainable parameters that the checkpoint lacks.

        Raises:
            InexactRecoveryError: It has other weights instead, so it probably has them under other names.
        """
        if not self.accepted and not self.skipped:
            return []
        state = model.state_dict(keep_vars=True)
        loaded = {id(state[name]) for name in self.accepted & state.keys()}  # Tied weights are saved under one name.
        missing = [name for name, parameter in model.named_parameters() if id(parameter) not in loaded]
        trainable = [name for name in missing if model.get_parameter(name).requires_grad]
        if self.skipped and (unloaded := trainable if has_adapters(model) else missing):
            raise InexactRecoveryError(
                f"the Trainer did not load {summarize_names(unloaded)} from {checkpoint}, which has "
                f"{summarize_names(sorted(self.skipped))} instead. Use the model and the version of transformers that "
                "wrote the checkpoint"
            )
        return trainable


@contextmanager
def convert_loaded_weights(model: nn.Module, checkpoint: Path, *, fits_buffers: bool = False) -> Iterator[LoadedNames]:
    """Convert the input of `model.load_state_dict(…, strict=False)` inside the block to the model's own format."""
    names = LoadedNames()
    sharded_names = _read_index(checkpoint)
    pending: dict[str, Tensor] = {}

    def load_state_dict(
        load: Handler, state_dict: Mapping[str, Any], strict: bool = True, *args: Any, **kwargs: Any
    ) -> Any:
        if strict:
            return load(state_dict, strict, *args, **kwargs)
        if _list_conversions(model):  # The parts of a fused weight may be in different files.
            pending.update(state_dict)
            state_dict = {} if pending.keys() < sharded_names else _convert_weights(model, pending)
        else:
            state_dict = _rename_legacy_weights(model, state_dict)
        if (checkpoint / OMITTED_WEIGHTS_FILE).exists():  # That file has the adapters that were pruned for saving.
            # AdaLoRA in peft 0.22 saves only the ranks that are in use, and cannot load them into a new adapter.
            trained = {name: p.shape for name, p in model.named_parameters() if p.requires_grad}
            pruned = {name for name in trained.keys() & state_dict.keys() if state_dict[name].shape != trained[name]}
            state_dict = {name: value for name, value in state_dict.items() if name not in pruned}
        if fits_buffers:
            fit_buffers(list_buffers(model), state_dict, dict)
        result = load(state_dict, False, *args, **kwargs)
        names.accepted.update(model.state_dict().keys() - set(result.missing_keys))
        names.skipped.update(result.unexpected_keys)
        return result

    # The trainer reads this attribute whenever a key is missing, although an ordinary module does not have it.
    ignored = getattr(model, "_keys_to_ignore_on_save", None)
    with (
        _LOAD_WEIGHTS.apply(load_state_dict, owner=model),
        override_value(model, "_keys_to_ignore_on_save", ignored),
    ):
        yield names


def _read_index(checkpoint: Path) -> set[str]:
    path = checkpoint / "model.safetensors.index.json"
    return set(json.loads(path.read_bytes())["weight_map"]) if path.exists() else set()


def _find_pretrained_model(model: nn.Module) -> Any:
    model = getattr(model, COMPILED_MODULE, model)
    return model if isinstance(model, PreTrainedModel) else None


def _list_conversions(model: nn.Module) -> list[Any]:
    """Return the conversions that `save_pretrained` of transformers 5 has reverted."""
    pretrained = _find_pretrained_model(model)
    if pretrained is None or importlib.util.find_spec("transformers.conversion_mapping") is None:
        return []
    if (conversions := getattr(pretrained, "_weight_conversions", None)) is None:
        mapping = importlib.import_module("transformers.conversion_mapping")
        conversions = mapping.get_model_conversion_mapping(pretrained, add_legacy=False)
    return list(conversions)


def _convert_weights(model: nn.Module, saved: dict[str, Tensor]) -> dict[str, Tensor]:
    """Apply the conversions of `from_pretrained`. This empties `saved`, so that only one weight exists twice."""
    loading = importlib.import_module("transformers.core_model_loading")
    pretrained = _find_pretrained_model(model)
    conversions = copy.deepcopy(_list_conversions(model))
    converters = [entry for entry in conversions if isinstance(entry, loading.WeightConverter)]
    renamings = [entry for entry in conversions if not isinstance(entry, loading.WeightConverter)]
    by_pattern = {pattern: converter for converter in converters for pattern in converter.source_patterns}
    own = model.state_dict()
    converted: dict[str, Tensor] = {}
    groups: dict[str, Any] = {}
    for source in sorted(saved, key=loading.dot_natural_key):  # Experts are stacked in this order.
        target, pattern = loading.rename_source_key(source, renamings, converters, pretrained.base_model_prefix, own)
        if target not in own or pattern is None:
            converted[target if target in own else source] = saved.pop(source)
            continue
        if target not in groups:
            groups[target] = copy.deepcopy(by_pattern[pattern])
        groups[target].add_tensor(target, source, pattern, saved.pop(source))
    for target, group in groups.items():
        result = group.convert(target, model=pretrained, config=pretrained.config)
        tensors = result[0] if isinstance(result, tuple) else result  # transformers 5.0 also returns its errors.
        converted |= {name: value[0] if isinstance(value, list) else value for name, value in tensors.items()}
    return converted


def _rename_legacy_weights(model: nn.Module, saved: Mapping[str, Any]) -> Mapping[str, Any]:
    """Apply the renaming of transformers 4, which only vision-language models have."""
    if not (mapping := getattr(_find_pretrained_model(model), "_checkpoint_conversion_mapping", None)):
        return saved
    own = model.state_dict()

    def rename(name: str) -> str:
        candidates = (name, *(re.sub(pattern, replacement, name) for pattern, replacement in mapping.items()))
        return next((candidate for candidate in candidates if candidate in own), name)

    return {rename(name): value for name, value in saved.items()}


def has_adapters(model: nn.Module) -> bool:
    """Return whether peft has adapted the model or a part of it."""
    return any("peft_config" in vars(module) or "_peft_config" in vars(module) for module in model.modules())


def save_omitted_weights(model: nn.Module, optimizer: torch.optim.Optimizer, checkpoint: Path) -> None:
    """Write the weights that the trainer's files may lack and that a restarted script may not arrive at."""
    weights = _list_weights(model)
    if not has_adapters(model):
        ignored = getattr(model, "_keys_to_ignore_on_save", None) or ()
        weights = {name: weights[name] for name in ignored if name in weights}
    # This includes the adapters, because some kinds of them are saved in a form from which training cannot continue.
    selected = {name: weight for name, weight in weights.items() if weight.requires_grad or weight in optimizer.state}
    room = MAX_FROZEN_BYTES
    for name, weight in sorted(weights.items(), key=lambda item: item[1].nbytes):
        is_pretrained = isinstance(weight, nn.Parameter) and getattr(weight, "_is_hf_initialized", False)
        if name not in selected and not is_pretrained and weight.nbytes <= room:
            selected[name] = weight
            room -= weight.nbytes
    if selected:
        copies = {name: weight.detach().to("cpu", copy=True).contiguous() for name, weight in selected.items()}
        safetensors.torch.save_file(copies, checkpoint / OMITTED_WEIGHTS_FILE)


@torch.no_grad()
def load_omitted_weights(model: nn.Module, checkpoint: Path) -> set[str]:
    """Load the weights that `save_omitted_weights` has written, if anything, and return the names."""
    path = checkpoint / OMITTED_WEIGHTS_FILE
    saved = safetensors.torch.load_file(path) if path.exists() else {}
    weights = _list_weights(model)
    names = {name for name in saved.keys() & weights.keys() if saved[name].shape == weights[name].shape}
    for name in names:
        weights[name].copy_(saved[name])
    return names


def _list_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers, except for quantized and sparse ones."""
    persistent = model.state_dict().keys()
    buffers = [(name, buffer) for name, buffer in model.named_buffers() if name in persistent]
    return {
        name: tensor
        for name, tensor in (*model.named_parameters(), *buffers)
        if type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_meta
    }
