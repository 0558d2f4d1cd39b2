"""`LoopNest`: the open loops of a training call, and which of them is the step loop.

```python
for epoch in range(10):  # The outermost loop.
    for batch in loader:  # The step loop: one iteration has both the backward passes and the update.
        for part in batch.chunk(4):
            model(part).sum().backward()
        optimizer.step()
```
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from types import FrameType

from disttrain_runtime.integrations.loops import cursor
from disttrain_runtime.integrations.loops.cursor import Cursor
from disttrain_runtime.integrations.loops.position import IterationStart, OpenLoopPosition
from disttrain_runtime.integrations.loops.source.marks import Loop
from disttrain_runtime.training_calls.loop_common.variables import list_frames


@dataclass(slots=True, eq=False)
class OpenLoop:
    """A loop that has been entered.

    Attributes:
        name: Its key, and how often its parent's iteration has entered it.
        backward_passes: The number of backward passes of the call when it was entered.
        start: The state with which its iteration began, if it is around the step loop.
        began: The step at which that iteration began.
        entered: How often this iteration has entered each inner loop.
        is_on_path: Whether it is one of the loops of the restored position.
        is_cut_short: Whether the last loop inside it was left before its end.
    """

    loop: Loop
    name: str
    backward_passes: int
    cursor: Cursor | None = None
    start: IterationStart | None = None
    began: int | None = None
    entered: Counter[str] = field(default_factory=Counter)
    is_on_path: bool = False
    is_cut_short: bool = False

    def capture(self) -> OpenLoopPosition:
        """Return the position of the loop."""
        position = None if self.cursor is None else self.cursor.capture()
        return OpenLoopPosition(name=self.name, line=self.loop.line, cursor=position, start=self.start)


class LoopNest:
    """The loops that are running.

    Attributes:
        loops: The open loops, outermost first.
        step_loop: The latest execution of the step loop, which may have ended.
        step_key: The key of the step loop, or an empty string before the first update.
    """

    def __init__(self, outermost: Loop) -> None:
        self.loops = [OpenLoop(outermost, outermost.key, 0)]
        self.step_loop: OpenLoop | None = None
        self.step_key = ""
        self._outer_keys: set[str] = set()
        """The loops that have been around a step loop. One of them may also make updates of its own."""

    @property
    def outermost(self) -> Loop:
        """The loop whose execution is the training call."""
        return self.loops[0].loop

    @property
    def depth(self) -> int:
        """How many loops are around the innermost one."""
        return len(self.loops) - 1

    def push(self, loop: Loop, backward_passes: int) -> None:
        """Add a loop inside the open ones, after this many backward passes of the call."""
        entered = self.loops[-1].entered
        entered[loop.key] += 1
        self.loops.append(OpenLoop(loop, f"{loop.key}/{entered[loop.key]}", backward_passes))

    def pop(self) -> OpenLoop:
        """Remove and return the innermost loop, which must not be the outermost one."""
        ended = self.loops.pop()
        ended.cursor = None
        self.loops[-1].is_cut_short = ended.is_cut_short or not ended.loop.is_exhausted
        return ended

    def choose_step_loop(self, backward_passes: int | None, *, is_first_update: bool) -> None:
        """Choose the step loop when an update begins.

        Args:
            backward_passes: The number of backward passes of the call, or None if all precede the last update.
            is_first_update: Whether this is the first update since the last sync point.
        """
        if backward_passes is not None:  # A loop that was entered after the backward pass only updates.
            depth = max(i for i, each in enumerate(self.loops) if each.backward_passes < backward_passes)
        elif not is_first_update and self.step_loop in self.loops:
            return
        else:  # The backward pass may be in the optimizer's closure.
            depth = self.depth
        while depth and (items := self.loops[depth].cursor) is not None and items.has_optimizers:
            depth -= 1  # The updates of all optimizers make one step.
        self.set_step_loop(depth)

    def set_step_loop(self, depth: int) -> None:
        """Make the open loop at this depth the step loop."""
        self.step_loop = self.loops[depth]
        self.step_key = self.step_loop.loop.key
        self._outer_keys.update(each.loop.key for each in self.loops[:depth])

    def is_outer(self, current: OpenLoop) -> bool:
        """Return whether a step loop may begin inside the innermost loop."""
        return current.loop.key in self._outer_keys or all(each.loop.key != self.step_key for each in self.loops)

    def list_frames(self) -> list[FrameType]:
        """Return the script's frames from the outermost loop down to the caller."""
        return list_frames(self.outermost.frame, [each.loop.frame for each in self.loops])

    def list_loop_cursors(self) -> list[Cursor]:
        """Return the cursors of the open `for` loops."""
        return [each.cursor for each in self.loops if each.cursor is not None]

    def list_cursors(self) -> list[Cursor]:
        """Return the cursors of the iterators that the script passes to `next`, and of the open `for` loops."""
        return [*cursor.named.values(), *self.list_loop_cursors()]
