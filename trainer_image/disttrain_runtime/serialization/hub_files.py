"""The files that transformers and peft save beside a model's weights. Neither library is imported here."""

from __future__ import annotations

import copy
import json
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch import nn

from disttrain_runtime.system.redaction import redact_config_file

MODELING = "transformers.modeling_utils"
GENERATION_CONFIG = "generation_config.json"


def remove_tied_weights(model: Any, tensors: dict[str, Any]) -> None:
    """Remove the entries of a state dict that `from_pretrained` ties again."""
    for target, source in (getattr(model, "all_tied_weights_keys", None) or {}).items():
        if target != source and source in tensors and tensors.get(target) is tensors[source]:
            del tensors[target]


def capture_config_files(model: Any) -> dict[str, bytes]:
    """Return the files that `save_pretrained` of a transformers model writes besides the weights."""
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    config.dtype = str(model.dtype).removeprefix("torch.")

    def save(folder: str) -> None:
        if getattr(model, "_auto_class", None) is not None:  # The model's code comes with its weights.
            sys.modules[MODELING].custom_object_save(model, folder, config=config)
        config.save_pretrained(folder)
        if model.can_generate():  # Its save_pretrained refuses unused settings, which many hub models have.
            generation = copy.copy(model.generation_config)
            generation.compile_config = None
            generation.to_json_file(Path(folder, GENERATION_CONFIG))

    return capture_files(save)


def encode_adapter_config(config: Any, base: nn.Module, origin: str | None) -> bytes:
    """Return adapter_config.json. `origin` is the name from which the base model was loaded."""
    config = copy.deepcopy(config)
    config.inference_mode = True
    config.base_model_name_or_path = config.base_model_name_or_path or origin
    fields = config.to_dict()
    if config.task_type is None:  # AutoPeftModel then needs the class.
        fields["auto_mapping"] = {"base_model_class": type(base).__name__, "parent_library": type(base).__module__}
    return json.dumps(fields, indent=2, sort_keys=True, default=sorted).encode()  # The order of a set varies.


def capture_files(save: Callable[[str], object]) -> dict[str, bytes]:
    """Return the files that a function writes to a folder, without the credentials in its configurations."""
    with tempfile.TemporaryDirectory() as folder:
        save(folder)
        files = {p.relative_to(folder).as_posix(): p.read_bytes() for p in Path(folder).rglob("*") if p.is_file()}
    return {name: redact_config_file(name, data) for name, data in files.items()}


def is_instance(value: object, module: str, name: str) -> bool:
    """Check the type without importing its library. If the user's code has not imported it, nothing has that type."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))
