"""What a run writes down beside its checkpoints, and what follows from it: the best evaluation, the early end.

Rank 0 writes, in a thread and under the fence of the checkpoints, so a leftover of an older incarnation cannot. A volume that fails or
hangs costs lines and never training. Every rank remembers all lines: those that rank 0 dies with before they are on the disk are
written by the one that leads next.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.messages import BestMetric, EarlyTermination
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import FencedError
from disttrain_runtime.metrics.history import History, Line, decode, until
from disttrain_runtime.system.background_writer import BackgroundWriter
from disttrain_runtime.trainer import early_stop

POINTS = 50
"""Steps written down in a run, besides evaluations: enough for a curve, too few to be felt."""


def _wall() -> float:
    return time.time()  # noqa: TID251 - for people who read the lines; nothing is decided by it


def _ask(fence: Fence) -> None:
    with suppress(OSError), fence.locked():
        pass


class Records:
    """One rank's. `say` tells a person."""

    def __init__(
        self, evaluation: EvaluationConfig, say: Callable[[str], None], wall: Callable[[], float] = _wall
    ) -> None:
        self._evaluation, self._say, self._wall = evaluation, say, wall
        self._history, self._writer = History(), BackgroundWriter()
        self._fence: Fence | None = None
        self.leads = False
        """Whether this rank writes."""
        self._unopened: tuple[Path, int] | None = None
        """The files are to be opened as soon as the volume answers, to go on from this step."""
        self._silent = False
        """The volume does not answer, and that has been said."""

    def of_others(self, group: Group) -> Sequence[Line]:
        """What the rank remembers that remembers most, if rank 0 did not write before. A collective."""
        told = group.all_gather_ints([self.leads, len(self._history.lines)])
        giver = max(range(len(told)), key=lambda rank: told[rank][1])
        if told[0][0] or not told[giver][1]:
            return ()
        mine = b"".join(line.encode() for line in self._history.lines) if giver == group.rank else None
        return decode(group.broadcast_bytes(mine, giver))

    def follow(self, step: int) -> None:
        """Go on from this step; another rank writes."""
        self.leads, self._fence = False, None
        with suppress(FencedError):  # refused because another one had taken over, and that is so
            self._writer.raise_pending_error()
        self._history.rewind(step)

    def take_up(self, job_dir: Path | None, fence: Fence | None, step: int) -> None:
        """Go on from this step. What this rank remembers and the volume lacks is written there again."""
        self._fence, self.leads = fence, True
        with suppress(FencedError):  # refused by this rank's own new claim; another one's refuses what follows, too
            self._writer.raise_pending_error()
        if fence is not None:  # asked first, and not by this thread: a claim on a disk that hangs keeps the lock
            self._writer.submit(partial(_ask, fence))
        self._history.rewind(step)
        self._unopened, self._history.unread = (job_dir, step) if job_dir is not None else None, job_dir is not None
        self.sync()

    def supply(self, lines: Iterable[Line], step: int) -> None:
        """What another rank remembers, up to this step: what is missing here is written now."""
        for line in until(lines, step):
            self._add(line)

    def training(self, step: int, epoch: int, loss: float | None, measures: Mapping[str, float]) -> None:
        """The training loss of a step, and what else was measured of it."""
        self._add(Line(step=step, time=self._wall(), epoch=epoch, loss=loss, training=measures))

    def evaluated(self, step: int, metrics: dict[str, float], holds: Callable[[int], bool]) -> bool:
        """An evaluation. True when it is the best so far."""
        self._add(Line(step=step, time=self._wall(), evaluation=metrics))
        found = self.best(lambda other: other == step or holds(other))
        return found is not None and found.step == step

    def sync(self) -> bool:
        """Before a checkpoint says that it has all happened, and before the end. Gives whether the volume has what it was given: one that
        does not answer is not waited for."""
        if self._writer.wait():
            self._silent = False
            if self._unopened is not None and self._fence is not None:
                self._try(self._fence, partial(self._open, *self._unopened))
                self._unopened = self._unopened if self._history.unread else None
            return True
        self._lost()
        return False

    def _open(self, job_dir: Path, step: int) -> None:
        """Late, if the volume did not answer: then there are lines already of what has happened since."""
        since = [line for line in self._history.lines if line.step > step]
        self._history.open(job_dir, step, self._evaluation.metric)
        for line in since:
            self._history.add(line)
            self._history.write(line)

    def evaluated_at(self, step: int) -> bool:
        """Whether that was done and written down."""
        return self._history.has(step, "evaluation")

    def best(self, holds: Callable[[int], bool]) -> BestMetric | None:
        """The best evaluation so far, of the steps that the checkpoints hold."""
        return early_stop.best(self._history.lines, self._evaluation, holds)

    @property
    def best_steps(self) -> Sequence[int] | None:
        """The best first. None: nobody knows, as the volume has not said yet what was measured before."""
        if self._history.unread and self._evaluation.metric is not None:
            return None
        return tuple(b.step for b in early_stop.ranking(self._history.lines, self._evaluation))

    @property
    def verdict(self) -> EarlyTermination | None:
        """Why training should stop now, if it should."""
        return early_stop.verdict(self._history.lines, self._evaluation)

    def _add(self, line: Line) -> None:
        if not self._history.add(line) or self._fence is None:
            return
        # The hold that this rank has now: it may follow another one by the time that this is written.
        if not self._writer.submit(partial(self._try, self._fence, partial(self._history.write, line))):
            self._lost()

    def _lost(self) -> None:
        if not self._silent:
            self._silent = True
            self._say("the volume does not answer: lines of the metrics' history may be lost; training goes on")

    def _try(self, fence: Fence, write: Callable[[], None]) -> None:
        """Raises FencedError when a newer incarnation owns the directory, and this rank should."""
        try:
            with fence.locked():
                write()
        except FencedError:
            if fence is self._fence:
                raise  # else another rank leads by now, and has written what this one remembered
        except OSError as error:
            self._say(f"a line of the metrics' history was not written: {error.strerror or error}; training goes on")
