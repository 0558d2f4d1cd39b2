"""`LoopState`: the state of a training call besides its weights and optimizers, and the report of any that is lost.

```python
batches, best = iter(loader), math.inf
for step in range(1000):
    loss = train_step(next(batches))  # `batches` has a position.
    best = min(best, loss)  # `best` is read again in the next iteration, so it is saved. `loss` is not.
```

`LoopCall` captures this state at a sync point, and `Resume` puts it back.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.integrations.loops import cursor, initial_values
from disttrain_runtime.integrations.loops.nest import LoopNest
from disttrain_runtime.integrations.loops.outputs import OutputFiles
from disttrain_runtime.integrations.loops.position import LoopPosition
from disttrain_runtime.integrations.loops.seek_time import describe_slow_seeks
from disttrain_runtime.integrations.loops.sources import BatchSources
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import capture_rng
from disttrain_runtime.torch_compat import ddp as ddp_compat
from disttrain_runtime.training_calls.loop_common.pipelines import ShapeInference
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects
from disttrain_runtime.training_calls.loop_common.variables import FrameVariables


class LoopState:
    """The variables, the iterators and the files of the open loops.

    Attributes:
        objects: The models, the optimizers and the other objects of the set-up.
        outputs: The files of the set-up, if this is the first call of the process.
        clock: Describes the clock of this process.
        variables: The variables of the loops' frames.
        sources: The iterators and queues that the loops' bodies read.
        inference: The modes of the pipeline schedules.
        offset: See `LoopPosition.offset`.
    """

    def __init__(
        self, session: TrainingSession, nest: LoopNest, objects: LoopObjects, outputs: OutputFiles | None, clock: str
    ) -> None:
        self.objects = objects
        self.outputs = outputs
        self.clock = clock
        self.variables = FrameVariables(nest.outermost.assigned)
        self.sources = BatchSources(objects.wrappers)
        self.inference = ShapeInference(objects.schedules)
        self.offset: int | None = None
        self._session = session
        self._nest = nest
        self._initial_values = b""
        self._layouts: list[ddp_compat.BucketLayout | None] | None = None
        self._header_values: dict[int, object] = {}

    def track(self) -> None:
        """Record the initial values, and let the session track everything that the loop can reach. Collective."""
        loop = self._nest.outermost
        with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
            self._initial_values = initial_values.record_values(loop.frame, self.objects)
        sources, namespace = self.sources, self.variables.namespace
        roots = self.objects.build_roots(
            loop.frame, namespace, self._is_positioned, lambda: sources.live, loop.assigned
        )
        self._session.track_state(replace(roots, is_overwritten=self.variables.is_overwritten))

    def add_header_values(self, *values: object) -> None:
        """Record the iterable and the iterator of the outermost loop, whose position is known even after its end."""
        self._header_values |= {id(value): value for value in values}

    def _is_positioned(self, value: object) -> bool:
        is_known = id(value) in self._header_values or self.sources.is_restored(value)
        return is_known or any(each.iterator is value for each in self._nest.list_cursors())

    def read(self) -> None:
        """Read the variables, find the iterators, and report each iterator whose position is lost or slow to reach."""
        frames = self._nest.list_frames()
        self.variables.read(frames)
        self.sources.locate(frames, self._nest.list_loop_cursors())
        for name, iterator in self.variables.iterators.items():
            if not self._is_positioned(iterator) and not self.variables.is_overwritten(name):
                self.report_loss(
                    f"the position of the iterator {name}",
                    "Advance it with next() in the loop's own file",
                    Check.DATA_POSITION,
                )
        if any(each.keeps_batches for each in self._nest.list_cursors()):
            self.report_loss("the batches that itertools.cycle keeps", cursor.KEEP_FIX, Check.DATA_POSITION)
        if any(each.is_accumulating for each in self.objects.engines):
            self.report_loss("the gradients that DeepSpeed has accumulated", "End each iteration after its update")
        for note in describe_slow_seeks(self._nest, self.sources.cursors):
            self._session.status.add_note(note)

    def read_result(self) -> None:
        """Read the variables and find the iterators after the outermost loop has ended."""
        frames = [self._nest.outermost.frame]
        self.variables.read(frames)
        self.sources.locate(frames, self._nest.list_loop_cursors())

    def clear(self) -> None:
        """Drop the references to the script's values, and let its threads go on."""
        self.variables.clear()
        self.sources.clear()

    def report_loss(self, lost: str, fix: str, *parts: Check) -> None:
        """Report state that a recovery would lose, and that the last recovery has lost if it existed then."""
        self._session.status.add_problem(lost, fix)
        if self._session.checks.may_have_lost_problems:
            self._session.checks.add_not_restored(lost, *parts)

    def read_layouts(self) -> None:
        """Record the gradient buckets of DDP, unless they are known. Collective."""
        if self._layouts is None:
            self._layouts = ddp_compat.read_needed_layouts(self.objects.ddp_wrappers, self._session.group.world_size)

    def impose_layouts(self, layouts: Sequence[ddp_compat.BucketLayout | None]) -> None:
        """Give DDP the gradient buckets of an earlier process."""
        self._layouts = list(layouts)
        for wrapper, layout in zip(self.objects.ddp_wrappers, layouts, strict=False):
            if layout is not None and not ddp_compat.find_attach_obstacle(wrapper):
                ddp_compat.replace_buckets(wrapper, layout)

    def capture(self, entry: LoopEntry, *, calls_per_step: int, is_inside: bool, is_result: bool) -> LoopPosition:
        """Return the position after `read` or `read_result`. The arguments are its fields of the same names."""
        return LoopPosition(
            entry=entry,
            loops=[each.capture() for each in self._nest.loops],
            rng=capture_rng(),
            is_inside=is_inside,
            is_result=is_result,
            sources=self.sources.capture(),
            functions=self.variables.functions,
            calls_per_step=calls_per_step,
            layouts=self._layouts,
            schedules=self.inference.capture(),
            initial_values=self._initial_values,
            models=list(self.objects.models),
            offset=self.offset,
            outputs=None if self.outputs is None else self.outputs.capture(),
        )
