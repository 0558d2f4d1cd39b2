"""Steps on samples that are drawn by chance, and the account of what they have told about the data: what all ways of DP-SGD share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from typing_extensions import override

from disttrain_contract.strategy import Privacy, StrategyConfig
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.privacy.account import Account, opened
from disttrain_runtime.strategies.privacy.accountant import Span, noise_key, poisson
from disttrain_runtime.strategies.privacy.ledger_state import Spending
from disttrain_runtime.strategies.privacy.lineage import completed, continued, name_of
from disttrain_runtime.strategies.strategy import StepLimit
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.sampler import BatchSlice, SampleOrder, slice_batch


class Accounted(Spending):
    """Comes before a way to train."""

    finished = 0
    """Steps, with the one under way."""

    @override
    def begin(self, config: WorkerConfig, step: int) -> StepLimit | None:
        ledger, book = opened(config, self.group, step)
        book = replace(book, spans=completed(book.spans, self.lineage, step))
        run = self.run_name(config, book.opening)
        self.lineage = continued(self.lineage, run, self.group.world_size, step)
        span = Span(
            run=name_of(self.lineage),
            world_size=self.group.world_size,
            noise_multiplier=self.privacy.noise_multiplier,
            sample_rate=self.task.batch_size / len(self.task.train_data),
            first=step,
            end=step,
        )
        self.account = Account(
            self.privacy, ledger, book, span, self.say,
            last=self.task.total_steps, among=len(self.task.train_data),
        )  # fmt: skip
        self.finished = step
        limit, total = self.account.limit, self.task.total_steps
        return StepLimit(limit, self.account.ending(limit, total)) if limit < total else None

    @override
    def rng_seed(self, seed: int) -> int:
        """From the secret: with a seed that others know, one sample less would give each one behind it another mask, that they know, too, and so
        change the sum by more than is hidden. Step -1 is none, so no noise has this key."""
        return int.from_bytes(noise_key(self.account.secret, self.account.span, -1)[:8], "little")

    @override
    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        return drawn_share(
            self.account.secret, self.account.span, order, step, self.dp_info.dp_rank, self.dp_info.dp_size
        )

    @override
    def metrics(self) -> Mapping[str, float]:
        return self.account.metrics(self.finished)

    @property
    def noise(self) -> float:
        """Standard deviation of the noise that hides one sample in a sum."""
        return self.privacy.noise_multiplier * self.privacy.max_grad_norm

    def starts(self, batch: Batch) -> None:
        """This step is about to tell something. It is written down before."""
        self.account.reserve(batch.share.step, self.enter)
        self.finished = batch.share.step + 1


class AccountedToMeetings(Accounted):
    """Comes before a way to train that has a model at its meetings only."""

    @override
    def begin(self, config: WorkerConfig, step: int) -> StepLimit | None:
        """The end is a meeting, too: the last one that can be paid for."""
        limit = super().begin(config, step)
        if limit is None:
            return None
        end = next((s for s in range(limit.step, step, -1) if self.is_sync_step(s)), step)
        return StepLimit(end, self.account.ending(end, self.task.total_steps))


class AccountedAlone(AccountedToMeetings):
    """Comes before a way to train alone and to meet: each replica has samples of its own, and adds all the noise by itself."""

    @override
    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        """Whose a sample is must not depend on which others were drawn."""
        replica, replicas = self.dp_info.dp_rank, self.dp_info.dp_size
        drawn = poisson(self.account.secret, self.account.span, step, order.samples)
        own = tuple(index for index in drawn if index % replicas == replica)
        return BatchSlice(step, replica, own or (0,), len(own), order.batch_size)


def privacy_of(task: Task, config: StrategyConfig) -> Privacy:
    """What the job wants. Raises TaskError for a task that cannot have it."""
    assert config.privacy is not None, "who asks has it"
    if task.batch_size > len(task.train_data):
        raise TaskError(
            f"Task: with strategy.privacy each sample is drawn with probability batch_size / samples, but batch_size is {task.batch_size} "
            f"and there are {len(task.train_data)} samples: choose a smaller batch_size"
        )
    return config.privacy


def drawn_share(secret: bytes, span: Span, order: SampleOrder, step: int, replica: int, replicas: int) -> BatchSlice:
    """What a replica sees of a step whose samples are drawn by chance. Pure.

    How many there are is as secret as who they are: the speed that is reported counts what is expected.
    """
    share = slice_batch(poisson(secret, span, step, order.samples), step, replica, replicas)
    return replace(share, global_batch_size=order.batch_size)
