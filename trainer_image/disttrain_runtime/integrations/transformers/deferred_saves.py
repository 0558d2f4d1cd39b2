"""Intercepts the files of a checkpoint that the trainer writes only for disttrain.

The large ones are left to the thread that writes them from the snapshot, and the settings lose their credentials.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.system.redaction import redact_config_file, redact_settings

_SAVE_METHODS = ("_save_checkpoint", "save_model", "_save", "_save_optimizer_and_scheduler", "_save_rng_state")
_KNOWN_PACKAGES = ("transformers", "peft", "trl", "huggingface_hub")
"""Their methods do nothing more with a file of tensors once they have written it."""

_SAVE = Patch("torch:save", feature=Feature.TRAINER, scope=Scope.BLOCK)
_SAVE_FILE = Patch("safetensors.torch:save_file", feature=Feature.TRAINER, scope=Scope.BLOCK)
_IMPORTED_SAVE_FILE = Patch(
    "{transformers.modeling_utils, peft.peft_model}:safe_save_file",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)


@contextmanager
def defer_large_files(trainer: Any, draft: Draft) -> Iterator[None]:
    """Offer `draft.deferred` the files that the trainer saves into its `checkpoint-N` folder inside the block.

    A method of the script that takes part in the save may read, move or upload the files, so it gets them at once.
    """
    folder = draft.path / f"checkpoint-{trainer.state.global_step}"

    def find_name(file: object) -> str:
        if isinstance(file, str | os.PathLike) and Path(file).is_relative_to(folder):
            return Path(file).relative_to(folder).as_posix()
        return ""

    def save(original: Handler, obj: object, f: object, *args: Any, **kwargs: Any) -> None:
        name = find_name(f)
        if args or kwargs or not name or not draft.deferred.add_torch_file(name, obj):
            original(obj, f, *args, **kwargs)

    def save_file(original: Handler, tensors: Any, filename: object, metadata: Any = None, **kwargs: Any) -> None:
        name = find_name(filename)
        if kwargs or not name or not draft.deferred.add_safetensors(name, tensors, metadata):
            original(tensors, filename, metadata, **kwargs)

    with ExitStack() as patches:
        if draft.deferred.is_enabled and _has_known_methods(trainer):
            patches.enter_context(_SAVE.apply(save))
            patches.enter_context(_SAVE_FILE.apply(save_file))
            for name in ("transformers.modeling_utils", "peft.peft_model"):
                if (module := sys.modules.get(name)) is not None:
                    patches.enter_context(_IMPORTED_SAVE_FILE.apply(save_file, owner=module))
        patches.enter_context(_remove_credentials(trainer, folder))
        yield


@contextmanager
def _remove_credentials(trainer: Any, folder: Path) -> Iterator[None]:
    """Filter the arguments and the configurations that the trainer saves into `folder`. A resume reads neither."""

    def save(original: Handler, obj: object, *args: Any, **kwargs: Any) -> None:
        original(redact_settings(obj) if obj is trainer.args else obj, *args, **kwargs)

    with _SAVE.apply(save):
        yield
    for path in folder.glob("*config.json") if trainer.args.should_save else ():
        if (redacted := redact_config_file(path.name, data := path.read_bytes())) != data:
            path.write_bytes(redacted)


def _has_known_methods(trainer: Any) -> bool:
    # A known method calls those of the base classes, which may be the script's mixins.
    methods = [vars(cls).get(name) for cls in type(trainer).__mro__ for name in _SAVE_METHODS]
    methods += [vars(trainer).get(name) for name in ("save_model", "_save")]
    methods.append(getattr(trainer.model, "save_pretrained", None))
    packages = {getattr(method, "__module__", "").partition(".")[0] for method in methods if method is not None}
    return packages <= set(_KNOWN_PACKAGES)
