"""Keeps torch.compile out of the code of the runtime."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch

F = TypeVar("F", bound=Callable[..., Any])


def disable_dynamo(function: F) -> F:
    """Like `torch.compiler.disable`, but import the compiler only at the first call."""
    return cast(F, torch._disable_dynamo(function))  # type: ignore[attr-defined]


def is_tracing() -> bool:
    """Return whether this thread computes with fake tensors, as the compiler does to trace a backward pass."""
    return torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None


def skip_compilation(function: Callable[..., Any]) -> None:
    """Never compile the function's own frame. Unlike `disable_dynamo`, this costs nothing per call."""
    from torch._dynamo.eval_frame import skip_code

    skip_code(function.__code__)
