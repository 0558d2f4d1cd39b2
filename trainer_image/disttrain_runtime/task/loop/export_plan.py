"""Builds the `ExportPlan` of a task: the files that `save_pretrained` would write, without reading any weights.

`TaskTrainer` calls it before the model is partitioned, which changes modules and their configuration. transformers and
peft choose the names themselves. They are given a state dict of placeholders on the meta device, and the identity of
each placeholder in their result tells which tensor of the checkpoint belongs there.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_contract.export import ADAPTER_WEIGHTS, BASE_FOLDER, MODEL_WEIGHTS, PLAN_FILE, ExportPlan
from disttrain_runtime.serialization.hub_files import (
    GENERATION_CONFIG,
    MODELING,
    capture_config_files,
    capture_files,
    encode_adapter_config,
    is_instance,
    remove_tied_weights,
)
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.parallel.shard import unwrap_compiled
from disttrain_runtime.torch_compat.modules import CHECKPOINTED_MODULE, COMPILED_MODULE

logger = logging.getLogger(__name__)

_ADAPTER_CONFIG = "adapter_config.json"
_LORA_INITIALIZATION = "init_lora_weights"
_PEFT_PREFIX = "base_model.model."
_WRAPPED_LAYERS = ("base_layer", "original_module", "token_adapter")
"""The children under which peft's layers keep the module that they replace."""


def make_export_files(task: Task) -> dict[str, bytes]:
    """Return the static files for the checkpoints. There are none if the state dict is all there is to export."""
    plan = make_export_plan(task)
    return {} if plan == ExportPlan() else {PLAN_FILE: plan.encode()}


def make_export_plan(task: Task) -> ExportPlan:
    """Describe the folder for a task's model and processor. Neither the weights nor the network are needed.

    A part that cannot be described becomes a warning, because the checkpoints still have all weights.
    """
    try:
        plan = _plan_model(unwrap_compiled(task.model))
        _apply_initial_values(plan, task)
    except Exception as error:  # The model's class and its libraries may raise anything.
        problem = f"the model cannot be exported for from_pretrained ({type(error).__name__}: {error})"
        plan = ExportPlan(warnings=[f"{problem}. Load {MODEL_WEIGHTS} with load_state_dict instead"])
    if task.processor is not None:
        try:
            plan.files = capture_files(task.processor.save_pretrained) | plan.files
        except Exception as error:
            plan.warnings.append(f"Task.processor cannot be saved ({type(error).__name__}: {error}). Save it yourself")
    for warning in plan.warnings:
        logger.warning("disttrain export: %s", warning)
    return plan


def _apply_initial_values(plan: ExportPlan, task: Task) -> None:
    """Account for a model that was built from a configuration, and gets its values from the runtime."""
    if task.pretrained is not None or any(p.is_meta for p in task.model.parameters()):
        _remove_wrong_base_names(plan, task.pretrained)
    if task.pretrained is None:
        return
    # from_pretrained would have read this file. Whisper cannot generate without the settings in it.
    if (file := Path(task.pretrained, GENERATION_CONFIG)).is_file():
        for path in plan.files.keys() & {GENERATION_CONFIG, BASE_FOLDER + GENERATION_CONFIG}:
            own = json.loads(plan.files[path])
            if own.pop("_from_model_config", False):
                plan.files[path] = json.dumps(own | json.loads(file.read_bytes()), indent=2).encode()


def _remove_wrong_base_names(plan: ExportPlan, pretrained: str | os.PathLike[str] | None) -> None:
    """Export the base model instead of naming one that supplied only the configuration, and not the weights."""
    for path in [path for path in plan.files if path.endswith(_ADAPTER_CONFIG)]:
        config = json.loads(plan.files[path])
        if not _is_same_source(config.get("base_model_name_or_path"), pretrained):
            plan.files[path] = json.dumps(config | {"base_model_name_or_path": None}, indent=2).encode()
            plan.needs_base = True


def _is_same_source(name: str | None, pretrained: str | os.PathLike[str] | None) -> bool:
    """Return whether a folder or a hub ID stands for these files, which may be in the hub's cache."""
    if not name or pretrained is None:
        return False
    folder = Path(pretrained).parent if Path(pretrained).name == MODEL_WEIGHTS else Path(pretrained)
    return Path(name).resolve() == folder.resolve() or f"models--{name.replace('/', '--')}" in folder.parts


def _plan_model(model: nn.Module) -> ExportPlan:
    """Describe the outermost transformers or peft model that has all tensors, such as one inside a thin wrapper."""
    if MODELING not in sys.modules and "peft" not in sys.modules:
        return ExportPlan()
    names = list(model.state_dict())
    for path, module in model.named_modules():
        prefix = _format_prefix(path)
        is_peft = is_instance(module, "peft", "PeftModel") or getattr(module, "_hf_peft_config_loaded", False)
        is_hub_model = is_instance(module, MODELING, "PreTrainedModel")
        # A wrapper forwards attributes to the model that it wraps.
        if (
            (is_peft or is_hub_model)
            and not (hasattr(module, COMPILED_MODULE) or hasattr(module, CHECKPOINTED_MODULE))
            and all(n.startswith(prefix) for n in names)
        ):
            own = {name.removeprefix(prefix): name.removeprefix(prefix) for name in names}
            plan = _plan_adapters(module) if is_peft else _plan_pretrained(module, own)
            plan.weights = {file: {k: prefix + v for k, v in keys.items()} for file, keys in plan.weights.items()}
            return plan
    return ExportPlan()


def _format_prefix(path: str) -> str:
    """Return the start of a module's keys in the state dict, from which activation checkpointing hides itself."""
    return "".join(f"{part}." for part in path.split(".") if part not in ("", CHECKPOINTED_MODULE))


def _plan_pretrained(model: Any, names: Mapping[str, str]) -> ExportPlan:
    """Describe a transformers model.

    `names` maps the keys that it has without adapters to the keys in its state dict.
    """
    state = model.state_dict(keep_vars=True)
    tensors = {name: state[source] for name, source in names.items()}
    remove_tied_weights(model, tensors)
    placeholders = _make_placeholders(tensors)
    # Some models have other names on the hub than in memory. Where their values differ too, as for fused experts,
    # the names in memory are kept, as by save_pretrained(save_original_format=False).
    revert = getattr(sys.modules[MODELING], "revert_weight_conversion", None)
    renamed = _find_sources(revert(model, dict(placeholders)), placeholders) if revert else None
    if renamed is None or len(renamed) != len(tensors):
        renamed = {name: name for name in tensors}

    return ExportPlan(
        files=capture_config_files(model), weights={MODEL_WEIGHTS: {k: names[v] for k, v in renamed.items()}}
    )


def _plan_adapters(model: Any) -> ExportPlan:
    """Describe the adapters of a `PeftModel`, or of a transformers model after `add_adapter`, and their base model."""
    is_wrapped = is_instance(model, "peft", "PeftModel")
    base = model.get_base_model() if is_wrapped else model
    prefix = next(_format_prefix(path) for path, module in model.named_modules() if module is base)
    base_names = _list_base_names(base)
    changing = {prefix + name: prefix + name for name in base_names.values() if _is_changed_by_training(base, name)}
    origin = getattr(base, "name_or_path", None) or None
    is_resized = origin is not None and _may_be_resized(base, origin)

    plan = ExportPlan()
    adapters = sorted(model.peft_config, key=lambda name: name != "default")
    for adapter in adapters:
        folder = "" if adapter == adapters[0] else f"{adapter}/"
        names = changing | _list_adapter_names(model, adapter, has_embeddings=is_resized)
        plan.weights[folder + ADAPTER_WEIGHTS] = {("" if is_wrapped else _PEFT_PREFIX) + k: v for k, v in names.items()}
        plan.files[folder + _ADAPTER_CONFIG] = encode_adapter_config(model.peft_config[adapter], base, origin)

    if is_instance(base, MODELING, "PreTrainedModel"):
        if getattr(base, "hf_quantizer", None) is not None:
            return plan  # Only the quantizer can serialize these weights.
        inner = _plan_pretrained(base, base_names)
    else:
        inner = ExportPlan(weights={MODEL_WEIGHTS: base_names})
    plan.files |= {BASE_FOLDER + path: data for path, data in inner.files.items()}
    plan.weights[BASE_FOLDER + MODEL_WEIGHTS] = {k: prefix + v for k, v in inner.weights[MODEL_WEIGHTS].items()}
    plan.needs_base = origin is None
    if any(_has_changed_base(model.peft_config[adapter]) for adapter in adapters):
        _bind_to_exported_base(plan)
    return plan


def _has_changed_base(config: Any) -> bool:
    """Return whether an adapter's initialization may have rewritten the base model's weights, as PiSSA and LoftQ do."""
    method = getattr(config, _LORA_INITIALIZATION, True)
    return isinstance(method, str) and method.lower() not in ("gaussian", "eva", "orthogonal")


def _bind_to_exported_base(plan: ExportPlan) -> None:
    """Always export the base model, and keep peft from initializing the adapters, and so rewriting it, once more."""
    plan.needs_base = True
    for path in [path for path in plan.files if path.endswith(_ADAPTER_CONFIG)]:
        config = json.loads(plan.files[path]) | {"base_model_name_or_path": None}
        if isinstance(config.get(_LORA_INITIALIZATION), str):
            config[_LORA_INITIALIZATION] = True
        plan.files[path] = json.dumps(config, indent=2).encode()


def _list_adapter_names(model: Any, adapter: str, *, has_embeddings: bool) -> dict[str, str]:
    """Map the keys of an adapter's file to the keys of the model's state dict."""
    config = model.peft_config[adapter]
    placeholders = _make_placeholders(model.state_dict())
    # The default, "auto", would ask the hub at every start of a rank.
    selected = sys.modules["peft"].get_peft_model_state_dict(
        model, dict(placeholders), adapter, save_embedding_layers=has_embeddings
    )
    if config.peft_type in ("PROMPT_TUNING", "PREFIX_TUNING") and not getattr(config, "prefix_projection", False):
        # peft has computed this by looking up every row of the embedding.
        selected["prompt_embeddings"] = placeholders[f"prompt_encoder.{adapter}.embedding.weight"]
    if (names := _find_sources(selected, placeholders)) is None:
        raise ValueError(f"peft converts the weights of adapter {adapter!r} to save it")
    return names


def _list_base_names(base: nn.Module) -> dict[str, str]:
    """Map the keys that a model had before peft changed it to its current keys."""
    names = {}
    for key in base.state_dict():
        *path, leaf = key.split(".")
        module = base
        original: list[str] = []
        for part in path:
            if not _is_peft_layer(module):
                original.append(part)
            elif part not in _WRAPPED_LAYERS:
                break
            module = getattr(module, part)
        else:
            if not _is_peft_layer(module):
                names[".".join((*original, leaf))] = key
    return names


def _is_peft_layer(module: nn.Module) -> bool:
    return any(name in _WRAPPED_LAYERS for name, _ in module.named_children())


def _is_changed_by_training(base: nn.Module, key: str) -> bool:
    """Return whether a tensor of the base model changes. peft would not save it, but loads it from the adapter."""
    path, _, leaf = key.rpartition(".")
    module = base.get_submodule(path)
    if isinstance(tensor := getattr(module, leaf, None), nn.Parameter):
        return tensor.requires_grad
    return bool(getattr(module, "track_running_stats", False))


def _may_be_resized(base: Any, origin: str) -> bool:
    """Return whether the vocabulary may differ from the vocabulary of the pretrained model."""
    if (size := getattr(base.config, "vocab_size", None)) is None:
        return False
    try:
        revision = getattr(base.config, "_commit_hash", None) or "main"
        return bool(
            size != type(base.config).from_pretrained(origin, revision=revision, local_files_only=True).vocab_size
        )
    except (OSError, ValueError):
        return True


def _make_placeholders(tensors: Mapping[str, Any]) -> dict[str, Tensor]:
    return {
        name: torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
        for name, tensor in tensors.items()
        if isinstance(tensor, Tensor)
    }


def _find_sources(result: Mapping[str, Tensor], placeholders: Mapping[str, Tensor]) -> dict[str, str] | None:
    """Map each key of `result` to the key of the same object in `placeholders`, or return None if one was computed."""
    sources = {id(tensor): name for name, tensor in placeholders.items()}
    if any(id(tensor) not in sources for tensor in result.values()):
        return None
    return {name: sources[id(tensor)] for name, tensor in result.items()}
