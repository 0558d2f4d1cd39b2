"""`LossScale`: tells the overflows of a healthy `GradScaler` from gradients that are never finite.

The scaler skips each such update and halves its scale. The weights stay finite, so only the scale shows the fault.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from torch.amp import GradScaler

from disttrain_contract.compat import IntEnum
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.scaler import GROWTH_TRACKER

COLLAPSED_SCALE = 2.0**-16
"""At this scale, only a gradient above 4e9 overflows float16. It is 32 skipped updates below the default scale."""

_SCALER = Patch("torch.amp:GradScaler.{scale, update}", feature=Feature.RECOVERY, scope=Scope.BLOCK)


class ScaleTrend(IntEnum):
    """The effect of the last updates on the scale."""

    STEADY = 0
    FALLING = 1
    """The last update was skipped. The scale is lower at each such reading, so this cannot last."""
    BELOW_ONE = 2
    COLLAPSED = 3


class LossScale:
    """Follows the scaler that one rank has used last.

    Attributes:
        num_updates: The calls of `GradScaler.update`. The owner resets it after each step.
    """

    def __init__(self) -> None:
        self.num_updates = 0
        self._scaler: GradScaler | None = None
        self._trend = ScaleTrend.STEADY
        self._read_at: tuple[int, int] | None = None
        self._reading = (math.inf, 0)
        self._limit = COLLAPSED_SCALE

    def watch(self) -> AbstractContextManager[None]:
        """Notice the scalers that are used inside the block."""
        return watch_scalers(self._note_scaler, self._count_update)

    def _note_scaler(self, scaler: GradScaler) -> None:
        if scaler.is_enabled():
            self._scaler = scaler

    def _count_update(self, scaler: GradScaler) -> None:
        self._note_scaler(scaler)
        self.num_updates += 1

    def read_trend(self, step: int) -> ScaleTrend:
        """Compare the scale with the previous reading. This waits for the device if there is a scaler."""
        if self._scaler is None or self._read_at == (step, self.num_updates):
            return self._trend
        self._read_at = step, self.num_updates
        state = self._scaler.state_dict()
        scale, num_applied = reading = state.get("scale", 1.0), state.get(GROWTH_TRACKER, 1)
        if not num_applied and scale <= self._limit:
            self._trend = ScaleTrend.COLLAPSED
        elif not num_applied and reading < self._reading:
            self._trend = ScaleTrend.BELOW_ONE if scale < 1 else ScaleTrend.FALLING
        else:
            self._trend = ScaleTrend.STEADY
            self._limit = COLLAPSED_SCALE * min(1.0, scale)  # Occasional bad batches can lower the scale as far.
        self._reading = reading
        return self._trend


@contextmanager
def watch_scalers(on_scale: Callable[[GradScaler], None], on_update: Callable[[GradScaler], None]) -> Iterator[None]:
    """Call the listeners before `scale` and `update` of any scaler, also of one that a library keeps to itself."""
    with ExitStack() as stack:
        for kind in (GradScaler, *GradScaler.__subclasses__()):
            for name, listener in (("scale", on_scale), ("update", on_update)):
                if name in vars(kind):
                    build = functools.partial(_add_listener, listener=listener)
                    stack.enter_context(_SCALER.replace(build, owner=kind, name=name))
        yield


def _add_listener(method: Callable[..., Any], listener: Callable[[GradScaler], None]) -> Callable[..., Any]:
    @disable_dynamo
    def notify(scaler: GradScaler) -> None:
        listener(scaler)

    @functools.wraps(method)
    def call(scaler: GradScaler, *args: Any, **kwargs: Any) -> Any:
        notify(scaler)
        return method(scaler, *args, **kwargs)

    return call
