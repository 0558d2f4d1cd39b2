"""Decides whether an intercepted call is the script's own. This does not touch the file system."""

from __future__ import annotations

from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, TypeVar

from disttrain_runtime.system.user_code import is_user_frame
from disttrain_runtime.torch_compat.lazy import COMPILER_PREFIXES

F = TypeVar("F", bound=Callable[..., Any])

_CACHES = (
    *COMPILER_PREFIXES, "torch.hub.", "torch.utils.cpp_extension.", "triton.", "filelock.",
    "huggingface_hub.file_download.", "datasets.", "evaluate.module.", "wandb.", "mlflow.", "multiprocessing.util.",
)  # fmt: skip
"""These modules keep caches, locks or records of their own."""
_FRAMEWORKS = ("transformers.", "lightning.", "pytorch_lightning.")

_forwarders: set[CodeType] = set()


def forwards_calls(function: F) -> F:
    """Mark a function of the runtime that acts for its caller, so that `is_script_call` looks past it."""
    _forwarders.add(function.__code__)
    return function


def is_script_call(frame: FrameType | None, wrappers: str = "") -> bool:
    """Return whether the script has asked for a call, and not the runtime or a cache.

    Trainer and Lightning train below the runtime, so their own saves are not the script's.

    Args:
        frame: The innermost frame of the call.
        wrappers: The name of the module that has intercepted the call.
    """
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith("disttrain_runtime."):
            if frame.f_code not in _forwarders and module not in (wrappers, "disttrain_runtime.system.patching"):
                return False
        elif is_user_frame(frame):
            return True
        elif f"{module}.".startswith(_CACHES):
            return False
        elif frame.f_code.co_name.startswith("on_") and not module.startswith(_FRAMEWORKS):
            return True  # It is the callback of an installed package.
        frame = frame.f_back
    return True
