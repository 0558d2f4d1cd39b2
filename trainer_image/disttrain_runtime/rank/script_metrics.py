"""`log_metrics`, which a script calls itself. It must work without torch and outside a job."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

record_metrics: Callable[[dict[str, Any]], None] = lambda _: None  # noqa: E731 - a protected loop replaces it


def log_metrics(**values: Any) -> None:
    """Add values of the current step to the job's status and curves. Outside a protected loop this does nothing.

    Only rank zero's values are kept, except that `loss` is also averaged over the ranks. This does not communicate.
    Until any rank passes `loss`, the job shows the sum of the values on which each step calls `backward`.

    Example:
        log_metrics(loss=loss, accuracy=accuracy)

    Args:
        **values: Numbers, or tensors with one element. A tensor on a GPU is read later, without a wait.
    """
    record_metrics(values)
