"""The account of what workers have told each other, where whole workers hide: each exchange is a release."""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from typing_extensions import override

from disttrain_contract.strategy import WORKER
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.privacy.account import Account, opened, require_same_unit
from disttrain_runtime.strategies.privacy.accountant import Span
from disttrain_runtime.strategies.privacy.ledger_state import Spending
from disttrain_runtime.strategies.privacy.lineage import completed, continued, name_of
from disttrain_runtime.strategies.strategy import StepLimit
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.sampler import BatchSlice, SampleOrder, split_range


class Releases(Spending):
    """Comes before a way to train alone and to meet."""

    @property
    def workers(self) -> int:
        """Who hides."""
        return self.group.world_size

    @cached_property
    def meetings(self) -> Sequence[int]:
        """Steps behind which all exchange."""
        return [step for step in range(1, self.task.total_steps + 1) if self.is_sync_step(step)]

    def released(self, finished: int) -> int:
        """So many exchanges there were in the first steps."""
        return bisect_right(self.meetings, finished)

    @override
    def begin(self, config: WorkerConfig, step: int) -> StepLimit | None:
        meetings, done = self.meetings, self.released(step)
        ledger, book = opened(config, self.group, step)
        run = self.run_name(config, book.opening)
        before, self.lineage = self.lineage, continued(self.lineage, run, self.workers, step)
        span = Span(
            run=name_of(self.lineage),
            world_size=self.workers,
            noise_multiplier=self.privacy.noise_multiplier,
            sample_rate=1.0,
            first=done,
            end=done,
            unit=WORKER,
        )
        require_same_unit(book.spans, span)  # or steps of samples would look like exchanges that nobody has counted
        book = replace(book, spans=completed(book.spans, before, step, self.released, run))
        last = len(meetings)
        self.account = Account(
            self.privacy, ledger, book, span, self.say, last=last, among=self.workers, meetings=meetings
        )
        limit = self.account.limit
        if limit >= last:
            return None
        end = step if limit <= done else meetings[limit - 1]
        return StepLimit(end, self.account.ending(end, self.task.total_steps))

    @override
    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        """From a part of the data that no other worker ever sees, in an order of its own."""
        return own_share(order, step, self.dp_info.dp_rank, self.dp_info.dp_size)

    def require_alike(self) -> None:
        """A collective. The optimizer's numbers are saved: they may follow from the step, not from the data."""
        groups: Any = self.optimizer.state_dict()["param_groups"]
        digest = zlib.crc32(repr(groups).encode())
        largest, negative_smallest = self.group.all_reduce_max([digest, -digest])
        if largest != -negative_smallest:
            raise TaskError(
                "Task: with strategy.privacy.unit worker the optimizer's groups hold other numbers on this rank than on another, so they follow from "
                "its data, and no noise covers them: use an optimizer whose learning rate is set by the schedule (SGD, Adam, AdamW)"
            )


def own_share(order: SampleOrder, step: int, replica: int, replicas: int) -> BatchSlice:
    """What one that has a part of the data to itself sees in a step. Pure."""
    first, end = split_range(order.samples, replica, replicas)
    begin, finish = split_range(order.batch_size, replica, replicas)
    mine = SampleOrder(seed=order.seed, samples=end - first, batch_size=finish - begin)
    batch = tuple(first + index for index in mine.global_batch(step))
    return BatchSlice(step, replica, batch, len(batch), order.batch_size)


def require_parts(task: Task, replicas: int) -> None:
    """Raises TaskError where one of them would have no data of its own."""
    least = min(task.batch_size, len(task.train_data))
    if least < replicas:
        raise TaskError(
            f"Task: with strategy.privacy.unit worker each of {replicas} ranks trains on a part of the data of its own, "
            f"but batch_size is {task.batch_size} and there are {len(task.train_data)} samples: at least one of each for every rank"
        )
