"""Follows the DeepSpeed engines of a loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch.optim import Optimizer

from disttrain_runtime.integrations.deepspeed.private_api import UPDATE
from disttrain_runtime.integrations.deepspeed.state import ZeroState
from disttrain_runtime.system.patching import patch_attribute

_Listener = Callable[[Optimizer], None]


@contextmanager
def report_updates(engines: Sequence[ZeroState], begin: _Listener, end: _Listener) -> Iterator[None]:
    """Report each update of an engine as one step of its optimizer.

    ZeRO calls that optimizer once for each group, and not at all after an overflow.
    """

    def update(original: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        begin(optimizer)
        result = original(*args, **kwargs)
        end(optimizer)
        return result

    with ExitStack() as patches:
        for each in engines:
            hook = partial(update, getattr(each.engine, UPDATE), each.optimizer)
            patches.enter_context(patch_attribute(each.engine, UPDATE, hook))
        yield
