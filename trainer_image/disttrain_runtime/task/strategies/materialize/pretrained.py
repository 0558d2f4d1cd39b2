"""Finds a model's tensors in pretrained safetensors files, and reads them one at a time.

A file is memory-mapped only while one tensor is copied from it, so a rank reads just the pages of its own part.
"""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies.materialize.initializer import is_peft_tuner, is_transformers_model
from disttrain_runtime.task.strategies.materialize.tensors import ModelTensor

logger = logging.getLogger(__name__)

_INDEX = "model.safetensors.index.json"
_SINGLE_FILE = "model.safetensors"
_WRAPPER_NAMES = re.compile(r"(?<![^.])(_orig_mod|base_layer|original_module|modules_to_save\.[^.]+)\.")
"""The parts that `torch.compile` and peft insert into the names of the tensors that they wrap."""


@dataclass(frozen=True, slots=True)
class PretrainedTensor:
    """A tensor in a safetensors file."""

    file: Path
    key: str
    shape: tuple[int, ...]

    def read(self) -> Tensor:
        """Return the tensor. Its values are read from the file when they are used."""
        with safe_open(self.file, framework="pt") as opened:
            tensor: Tensor = opened.get_tensor(self.key)
        return tensor


def match_pretrained(
    location: str | os.PathLike[str], model: nn.Module, tensors: Sequence[ModelTensor], *, has_initializer: bool
) -> dict[ModelTensor, PretrainedTensor]:
    """Return where the files hold each of the model's tensors that they have.

    Args:
        location: `Task.pretrained`.
        model: The unpartitioned model.
        tensors: All its tensors.
        has_initializer: Whether the task has an initializer, which allows any tensor to be missing.

    Raises:
        TaskError: The files cannot be read or do not fit the model.
    """
    stored = _list_stored_tensors(Path(location))
    prefix, inner = _find_transformers_model(model)
    names = {tensor: [_WRAPPER_NAMES.sub("", name.removeprefix(prefix)) for name in tensor.names] for tensor in tensors}
    renamed = stored if inner is None else _rename_keys(stored, inner, {n for each in names.values() for n in each})
    matches: dict[ModelTensor, PretrainedTensor] = {}
    for tensor in (tensor for tensor in tensors if tensor.is_persistent):
        candidates = (
            stored.get(own) or renamed.get(name) for own, name in zip(tensor.names, names[tensor], strict=True)
        )
        sources = {name: source for name, source in zip(tensor.names, candidates, strict=True) if source is not None}
        if not sources:
            continue
        found = next(iter(sources.values()))
        if found.shape != tuple(tensor.template.shape):
            if _is_in_head(tensor, names[tensor], prefix, inner):  # A classifier for other labels.
                continue
            raise TaskError(
                f"Task: pretrained: {found.key!r} has the shape {list(found.shape)} in {found.file}, but "
                f"{list(tensor.template.shape)} in the model. Build the model from the configuration of these files"
            )
        _check_tied_values(sources)
        matches[tensor] = found
    unused = sorted(stored.keys() - {found.key for found in matches.values()})
    missing = [t for t in tensors if t.is_persistent and t.template.is_floating_point() and t not in matches]
    adapters = tuple(str(module.prefix) for module in model.modules() if is_peft_tuner(module))
    missing = [tensor for tensor in missing if not any(adapter in tensor.names[0] for adapter in adapters)]
    required = [] if has_initializer else [t for t in missing if not _is_in_head(t, names[t], prefix, inner)]
    if required or not matches:
        raise TaskError(
            f"Task: pretrained: {location} lacks {_summarize([t.names[0] for t in required or missing])}"
            + (f", and the model lacks its {_summarize(unused)}" if unused else "")
            + ". Build the model from the configuration of these files. If the missing tensors are meant to be new, "
            "set initializer as well"
        )
    if missing:
        untrained = _summarize([tensor.names[0] for tensor in missing])
        logger.warning("%s has no fitting values for %s, which start untrained", location, untrained)
    if unused:
        logger.warning("the model does not use %s of %s", _summarize(unused), location)
    return matches


def _check_tied_values(sources: Mapping[str, PretrainedTensor]) -> None:
    """Refuse a tied tensor for whose names the files have different values, as with Flan-T5.

    transformers 5.27 ties the head of a T5 that it builds from a configuration, despite `tie_word_embeddings=False`.
    Loading both values would silently overwrite the embedding.
    """
    (first, found), *others = sources.items()
    for name, other in others:
        if other != found and not torch.equal(other.read(), found.read()):
            raise TaskError(
                f"Task: pretrained: the model ties {name!r} to {first!r}, but the files have different values for "
                "them. Untie them after building the model, as from_pretrained would: "
                f"model.{name} = torch.nn.Parameter(torch.empty_like(model.{name}))"
            )


def _list_stored_tensors(location: Path) -> dict[str, PretrainedTensor]:
    stored: dict[str, PretrainedTensor] = {}
    try:
        for file in _list_files(location):
            with safe_open(file, framework="pt") as opened:
                for key in opened.keys():  # noqa: SIM118 - It is not a dict.
                    if key in stored:
                        raise ValueError(f"both {stored[key].file.name} and {file.name} hold {key!r}")
                    stored[key] = PretrainedTensor(file, key, tuple(opened.get_slice(key).get_shape()))
    except (FileNotFoundError, SafetensorError, ValueError, KeyError) as error:
        raise TaskError(
            f"Task: pretrained: {location} cannot be read ({error}). Pass a safetensors file or a folder with the "
            "model's safetensors files, such as the one that huggingface_hub.snapshot_download returns"
        ) from None
    return stored


def _list_files(location: Path) -> list[Path]:
    if not location.is_dir():
        return [location]
    if (location / _SINGLE_FILE).exists():
        return [location / _SINGLE_FILE]
    if (location / _INDEX).exists():
        return [
            location / name for name in sorted(set(json.loads((location / _INDEX).read_text())["weight_map"].values()))
        ]
    if files := sorted(location.glob("*.safetensors")):
        return files
    raise FileNotFoundError("it has no safetensors file")


def _find_transformers_model(model: nn.Module) -> tuple[str, nn.Module | None]:
    """Return the outermost transformers model, and the prefix of its tensors' names."""
    found = ((name, module) for name, module in model.named_modules() if is_transformers_model(module))
    name, inner = next(found, ("", None))
    return f"{name}." if name else "", inner


def _rename_keys(
    stored: Mapping[str, PretrainedTensor], model: Any, names: Collection[str]
) -> dict[str, PretrainedTensor]:
    """Return the stored tensors under the names to which `from_pretrained` would load them.

    Raises:
        TaskError: transformers would have to merge, split or transpose tensors of the files.
    """
    renamed = {}
    for key, name, is_converted in _list_new_names(stored, model, names):
        if is_converted:
            raise TaskError(
                f"Task: pretrained: transformers converts {key!r} when it loads these files, which cannot be done one "
                "shard at a time. Load the model once with from_pretrained, save it with "
                "save_pretrained(folder, save_original_format=False), and pass that folder"
            )
        renamed[name] = stored[key]
    return renamed


def _list_new_names(keys: Collection[str], model: Any, names: Collection[str]) -> Iterator[tuple[str, str, bool]]:
    """Yield each key with its name in the model, and whether its values need a conversion as well."""
    try:
        loading: Any = import_module("transformers.core_model_loading")
        transforms = import_module("transformers.conversion_mapping").get_model_conversion_mapping(model)
    except ImportError:  # Before version 5, the files have the model's own names.
        transforms = []
    renamings = [transform for transform in transforms if isinstance(transform, loading.WeightRenaming)]
    converters = [transform for transform in transforms if isinstance(transform, loading.WeightConverter)]
    base = f"{model.base_model_prefix}."
    for key in keys:
        new_key, pattern = loading.rename_source_key(key, renamings, converters) if transforms else (key, None)
        # The files may hold the model without its head, or the other way round.
        forms = [(name, form) for name in (new_key, key) for form in (name, base + name, name.removeprefix(base))]
        if match := next(((name, form) for name, form in forms if form in names), None):
            yield key, match[1], pattern is not None and match[0] == new_key


def _is_in_head(tensor: ModelTensor, names: Sequence[str], prefix: str, model: Any) -> bool:
    """Return whether a tensor is in the task-specific head of a transformers model, which is often trained anew."""
    if model is None or model.base_model is model or not tensor.names[0].startswith(prefix):
        return False
    return not any(name.startswith(f"{model.base_model_prefix}.") for name in names)


def _summarize(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:3])) + (f" and {len(names) - 3} more tensors" if len(names) > 3 else "")
