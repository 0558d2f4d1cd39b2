"""Where the loops continue if their exact position is lost: at the start of the interrupted epoch, with all state.

```python
loader = DataLoader(data, sampler=DistributedSampler(data))  # On more ranks, batch 17 has other samples.
for epoch in range(10):  # This loop keeps its count.
    for batch in loader:  # This loop starts again.
        train_step(batch)
```

`Resume` uses this after a `PositionError`, after an edit of the loops' structure, and on another number of ranks. The
loops that count keep their count, and the data starts again. No batch is skipped or compared, so that cannot fail.
"""

from __future__ import annotations

import itertools
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import OneCycleLR

from disttrain_contract.failures import FailureClass
from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.errors import WorkerError, classify_failure
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.observer import count_updates
from disttrain_runtime.integrations.loops.position import LoopPosition
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value

_GET_RATES = Patch("torch.optim.lr_scheduler:OneCycleLR.get_lr", feature=Feature.LOOPS, scope=Scope.BLOCK)


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochRestart:
    """Where the state is loaded. The loops around that place continue their interrupted iterations.

    Attributes:
        depth: How many loops are around the loop before whose next iteration the state is loaded.
        count: How many items of that loop are done.
        number: Its lowest item that is not done, if its items count upward.
        is_complete: Whether all of its items are done, however many it has now.
        offset: The number to add to the counters in its header. See `advance_counters`.
    """

    depth: int = 0
    count: int = 0
    number: int | None = None
    is_complete: bool = False
    offset: int = 0


def is_restructured(position: LoopPosition, new: LoopEntry) -> bool:
    """Return whether an edit has changed the structure of a loop that was open at a position."""
    old = position.entry
    keys = {loop.name.partition("/")[0] for loop in position.loops}
    return old.loop != new.loop or (old.source != new.source and bool(keys & {*old.loops} - {*new.loops}))


def plan_restart(position: LoopPosition, new: LoopEntry) -> EpochRestart:
    """Return the place nearest to a position that does not depend on the data."""
    cursors = [loop.cursor for loop in position.loops]
    last = len(cursors) - 1
    depth = next((index for index, each in enumerate(cursors) if each and each.num_loaders), last)
    if is_restructured(position, new):
        if position.entry.target != new.target:  # The outermost loop may count something else now.
            return EpochRestart()
        depth = 0
    if (cursor := cursors[depth]) is None:
        return EpochRestart(depth=depth)
    is_interrupted = depth < last or position.is_inside
    count = cursor.count - is_interrupted
    if not depth and not cursor.num_loaders and cursor.number is not None:
        return EpochRestart(count=count, number=cursor.number + (not is_interrupted))
    if not cursor.num_loaders and (depth < last or position.is_result):
        return EpochRestart(count=count)
    is_complete = position.is_result or (depth > 0 and [each.length for each in cursor.loaders] == [count])
    return EpochRestart(depth=depth, is_complete=is_complete, offset=0 if depth else count)


def skip_items(items: Iterator[Any], count: int, number: int | None) -> list[Any]:
    """Return the first item that is not done, or nothing if the loop ends before it. See `EpochRestart`."""
    for index, item in enumerate(items):
        if item >= number if number is not None and type(item) is int else index >= count:
            return [item]
    return []


def advance_counters(items: Any, offset: int) -> Any:
    """Let `enumerate(data)` or `zip(range(n), data)` count on, although the data starts again."""
    if offset and type(items) is enumerate:
        data: Any
        start: Any
        data, start = tuple(items.__reduce__()[1])
        return enumerate(data, start + offset)
    if offset and type(items) is zip:
        for part in items.__reduce__()[1]:
            if type(part) in (itertools.count, type(iter(range(0)))):
                deque(itertools.islice(part, offset), 0)
    return items


def has_own_resume(entry: LoopEntry, own_step: int) -> bool:
    """Return whether the script has loaded a save of this training, and not a file from which it always starts."""
    if count_updates() or entry.is_later_call:  # The state may come from a warm-up or from an earlier loop.
        return bool(RECORDER.loaded_step) and entry.has_optimizer_state
    if not entry.has_optimizer_state:  # It may have read only a table of its scores.
        return RECORDER.has_loaded_state
    saved = RECORDER.earlier_steps.values()
    return bool(RECORDER.loaded_step) or not saved or own_step in saved


def renew_privacy_noise() -> None:
    """Keep Opacus from adding the noise of the lost steps to other batches, which would let it cancel out."""
    if "opacus" in sys.modules:
        torch.seed()


def is_script_error(error: BaseException | None) -> bool:
    """Return whether an error comes from the script's code, and not from a peer, a device or a service."""
    if not isinstance(error, Exception) or isinstance(error, WorkerError):
        return False
    return classify_failure(error).failure_class is FailureClass.CODE


@contextmanager
def hold_final_rates() -> Iterator[None]:
    """Let `OneCycleLR` keep its last learning rate after its last step, where it would raise an error."""

    def get_held_lr(get_lr: Handler, scheduler: OneCycleLR) -> Any:
        with override_value(scheduler, "last_epoch", min(scheduler.last_epoch, scheduler.total_steps - 1)):
            return get_lr(scheduler)

    with _GET_RATES.apply(get_held_lr):
        yield


def describe_resize(old: LoopEntry, new: LoopEntry) -> str:
    """Describe the effect of another number of ranks on the global batch and the schedule."""
    change = f"the number of ranks has changed from {old.world_size} to {new.world_size}"
    before, after = old.batch_size * old.world_size, new.batch_size * new.world_size
    if before and before == after:
        return f"{change}, but the global batch stays at {after} samples, so the schedule is the same"
    if before and after:
        batch = f"from {before} to {after} samples per forward pass"
    else:
        before, after = old.world_size, new.world_size
        batch = f"by a factor of {after / before:.3g} unless the script adjusts it"
    return (
        f"{change}, which changes the global batch {batch}. An epoch then has {before / after:.3g} times as many "
        "steps. The schedule continues from its saved step, and only the script can rescale it or the learning rate"
    )
