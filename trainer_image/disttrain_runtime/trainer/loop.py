"""The loop: take up, step, agree, save, evaluate, report, end. How each is done is somebody else's business."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace

from disttrain_contract.messages import PROGRESS_SECONDS, EarlyTermination, Progress
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.checkpointer import Checkpointer
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.distributed.group import Group, destroy_groups
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import PeerGoneError, PeerStoppedError
from disttrain_runtime.metrics.progress import Meter
from disttrain_runtime.metrics.records import POINTS, Records
from disttrain_runtime.metrics.reporting import Reporter
from disttrain_runtime.metrics.step_metrics import Measures
from disttrain_runtime.metrics.straggler import Suspicion, reading
from disttrain_runtime.recovery.buddy import BuddyReplication
from disttrain_runtime.recovery.consistency import ConsistencyCheck, digest_tensors
from disttrain_runtime.recovery.coordinator import EARLY_SECONDS, ControlFlags, silent_steps
from disttrain_runtime.recovery.heartbeat import Heartbeat
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.recovery.signals import StopRequest
from disttrain_runtime.recovery.state_transfer import NO_STATE, recv_state, send_state, share
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch, training_batches
from disttrain_runtime.trainer.evaluate import check_metric, evaluate, try_out
from disttrain_runtime.trainer.sampler import SampleOrder, slice_batch

MAX_REPORT_SHARE = 0.02
"""Of the time, that reports may take: on a link with a long round trip they come less often."""


class Training:
    """One rank's part, through all the groups that it lives to see."""

    def __init__(
        self,
        config: WorkerConfig,
        task: Task,
        strategy: Strategy,
        reporter: Reporter,
        clock: Callable[[], float],
        heartbeat: Heartbeat,
    ) -> None:
        check_metric(task, config.run.evaluation.metric)
        self.config = config
        self.task, self.strategy, self.reporter, self.clock = task, strategy, reporter, clock
        self.order = SampleOrder(seed=config.run.seed, samples=len(task.train_data), batch_size=task.batch_size)
        self.checkpoints = Checkpointer(config, self.order, strategy, reporter)
        self.buddies = (
            BuddyReplication(strategy, config.run.buddy_every_steps, clock)
            if strategy.is_sharded
            else None
        )
        self.stop = StopRequest()
        self.is_over: Callable[[], bool] = lambda: False
        """Whether a newer group is called for. Between meetings nothing else tells: no peer is waited for. The worker sets it."""
        self.outlives = False
        """Whether there will be another group for this rank. The worker sets it."""
        self.heartbeat = heartbeat
        self.report_cadence, self.reported = PeriodicSchedule(every_seconds=PROGRESS_SECONDS), StepTime(0, -math.inf)
        self.report_seconds = 0.0
        """What the last report took."""
        self.early, self.step_seconds = False, 0.0
        """Whether what is done behind the next step is agreed on before it (see agreement); what the last one took."""
        self.next_question = 0
        """Ranks ask each other nothing behind the steps before this one."""
        self.asked: Callable[[], list[int]] | None = None
        """Waits for what is agreed on, if that was begun before the step was finished."""
        self.evaluate_every = config.run.evaluation.every_steps
        self.metrics: dict[str, float] = {}
        self.records = Records(config.run.evaluation, reporter.note)
        self.record_every = max(1, task.total_steps // POINTS) if config.job_dir is not None else 0
        self.measures = Measures(strategy)
        self.evaluated = NO_STATE
        """The last step that was evaluated in this group."""
        self.total_steps = task.total_steps
        self.ending: EarlyTermination | None = None
        """Where training ends; before the task's own end there is a reason."""
        self.suspicion = Suspicion()
        self.step = NO_STATE
        """Finished steps; NOTHING as long as there is no state."""
        self.met = NO_STATE
        """Those of them at the last meeting (see Strategy): where a group that breaks goes on from."""
        self.settled = NO_STATE
        """The last step behind which all was done that belongs to it: saved, evaluated, reported as was due."""

    def warm_up(self) -> None:
        """What need not wait for a group."""
        samples = self.order.global_batch(0)[: self.strategy.warm_up_batch_size(self.order.batch_size)]
        first = training_batches(self.task, self.order, [slice_batch(samples, 0, 0, 1)], self.strategy.device)
        with single_rank_group():
            self.strategy.warm_up(next(first))
            try_out(self.task, self.strategy, self.config)
        self.checkpoints.rehearsed()

    def run(self, group: Group, identity: JobIdentity) -> bool:
        """Train in this group to the end (True), or until this rank was told to stop (False).

        Raises what breaks the group. Then this may be called again with the next one: nothing is lost but the step that was under way.
        """
        self.group = group
        if self.step != NO_STATE:
            self._moved()  # from memory: who stands still here is missed in seconds, not after the hour of a first start
        self._join(group, identity)
        dp_info = self.strategy.dp_info
        unsettled = self._take_up()
        self.guard = ConsistencyCheck(
            group, self.strategy.replicated_tensors, self.clock, self.strategy.rank_local_tensors, begins=not self.step
        )
        destroy_groups()  # a strategy may have held the last group's parts until now
        lacking = self._go_on_from_here(replace(self.config, identity=identity))
        self.meter = Meter(group.device, self.clock)  # what it took to get here is not training
        self.early, self.next_question = False, 0
        if unsettled and (stopper := self._after_step(None)):
            return self._halt(stopper - 1)
        if lacking and not unsettled:
            self._evaluate()
        self.reported = StepTime(self.step, -math.inf)  # the first new step is news
        self.heartbeat.enter(Phase.LOADING, self.step)
        luck = self.strategy.rng_seed(self.order.seed)
        for batch in self._batches(luck):
            if self.step >= self.total_steps:
                break  # an evaluation has said so
            if self.is_over():
                raise PeerGoneError("the group is over")
            early = self.early and not self.strategy.lockstep and self.strategy.is_sync_step(self.step + 1)
            self.asked = self._ask(self.step + 1) if early and self._is_question(self.step + 1) else None
            began = self.clock()
            reseed(luck, RngStream.MODEL, batch.share.step, dp_info.rng_rank)
            loss = self.strategy.step(batch)
            self.meter.add(loss, batch, counts=dp_info.owns_loss)
            self.measures.loss = loss, batch.loss_weight if dp_info.owns_loss else 0
            self.step += 1
            if not self.strategy.is_sync_step(self.step):
                self.heartbeat.enter(Phase.LOADING, self.step)
                continue
            self.met = self.step
            self.heartbeat.enter(Phase.COORDINATING, self.step)
            self.checkpoints.prepare()
            self.step_seconds = self.clock() - began
            if stopper := self._after_step(self.asked):
                return self._halt(stopper - 1)
            self.heartbeat.enter(Phase.LOADING)
        self._finish()
        return True

    def _join(self, group: Group, identity: JobIdentity) -> None:
        """Each part belongs to this group from now on. A collective."""
        self.strategy.join(group)
        if self.strategy.is_sharded and not self.strategy.lockstep:
            # Growth ends a group at any moment, and must cost no step. Pods keep the value that they were made with.
            self.strategy.lockstep = bool(group.all_reduce_max([self.config.run.elastic])[0])
        if self.buddies is not None:
            self.buddies.join(group)
        self.measures.joined()
        self.checkpoints.join(group, identity)

    def _go_on_from_here(self, config: WorkerConfig) -> bool:
        """What else goes on from the step that was taken up. Gives whether its evaluation is not written down yet."""
        limit = self.strategy.begin(config, self.step)
        self.total_steps, self.ending = (limit.step, limit.ending) if limit else (self.task.total_steps, None)
        lacking = verdict = False
        remembered = self.records.of_others(self.group)
        if not self.group.is_rank_zero:
            self.records.follow(self.step)
        else:
            self.heartbeat.enter(Phase.SAVING)
            self.records.take_up(config.job_dir, self.checkpoints.fence, self.step)
            self.records.supply(remembered, self.step)
            self._keep_lines()
            volume = config.job_dir is not None
            lacking = volume and self._evaluates(self.step) and not self.records.evaluated_at(self.step)
            verdict = self.records.verdict is not None
        self._moved()
        missing, stop = self.group.all_reduce_max([lacking, verdict])
        if stop and self.step < self.total_steps:
            self._stop_early()
        self.evaluated = NO_STATE
        return bool(missing)

    def _take_up(self) -> bool:
        """State from those who have it, else from the volume. Gives whether its last step is still to be settled."""
        self.stop.arm()
        self._moved()
        if self.buddies is not None:
            return self._take_up_part(self.buddies)
        told = self.group.all_gather_ints([self.met, self.settled])
        sharing = share([met for met, _ in told])
        if sharing is None:
            return self._restore()
        own, giver = self.group.rank, sharing.sources.get(self.group.rank)
        if giver is None:
            self.strategy.rollback()
        for needy, holder in sharing.sources.items():
            if holder == own:
                send_state(self.strategy.state_dict(), self.group, needy, self._moved)
        if giver is not None:
            self.strategy.load_state_dict(recv_state(self.group, giver, self._moved))
            self.measures.loss = None
            self.settled = NO_STATE
        self.step = self.met = sharing.step
        self._resume("survivor")
        return max(settled for rank, (_, settled) in enumerate(told) if rank not in sharing.sources) < self.step

    def _take_up_part(self, buddies: BuddyReplication) -> bool:
        """The same where each rank has a part."""
        found = buddies.recall(self.met, self.checkpoints.saved, self._moved)
        if found is None:
            self.met = NO_STATE  # what is here is given up, also if the restore is broken off
            return self._restore()
        step, source = found
        if self.met != step:
            self.measures.loss = None
        self.settled = min(self.settled, step)
        self.step = self.met = step
        self._resume(source)
        return max(self.group.all_gather_int(self.settled)) < step

    def _moved(self) -> None:
        """A sign of life while state travels."""
        self.heartbeat.enter(Phase.STATE_TRANSFER)

    def _resume(self, source: str) -> None:
        self.heartbeat.enter(Phase.SAVING)  # rank 0 takes the volume over, which may be slow
        self.checkpoints.resume(self.step, self.clock(), source)
        self._moved()

    def _restore(self) -> bool:
        self.heartbeat.enter(Phase.STARTING)  # from the volume: as long as it takes
        self.step = self.met = self.settled = self.checkpoints.restore(self.clock())
        self.strategy.reapply_hyperparameters(self.step)
        return False

    def _batches(self, luck: int) -> Iterator[Batch]:
        group, steps = self.group, range(self.step, self.total_steps)
        shares = (self.strategy.select_samples(self.order, step) for step in steps)
        return training_batches(self.task, replace(self.order, seed=luck), shares, group.device)

    def before_update(self) -> None:
        self.group.wait_for_device()
        self.checkpoints.settle_copy()
        if self.strategy.lockstep:
            agreed = self._ask(self.step + 1)()
            self.asked = lambda: agreed

    def _ask(self, step: int) -> Callable[[], list[int]]:
        """Begin to agree on what is done behind this step."""
        now, told = self.clock(), self.group.rank + 1 if self.stop.asked else 0
        wishes = ControlFlags(stop=told, writing=self.checkpoints.writing)
        if not self.group.is_rank_zero:
            return self.group.all_reduce_max_async(wishes.row())
        until_copy = self.buddies.steps_until_due(step) if self.buddies is not None else None
        wishes = replace(
            wishes,
            save=self.checkpoints.due(step, now),
            report=self._report_is_due(step, now),
            check=self.guard.due(now),
            copy=self.buddies is not None and self.buddies.due(step, now),
            early=self.step_seconds <= EARLY_SECONDS,
            silent=silent_steps(self.step_seconds, self.checkpoints.steps_until_due(step, now), until_copy),
        )
        return self.group.all_reduce_max_async(wishes.row())

    def _is_question(self, step: int) -> bool:
        return step >= self.next_question or step == self.total_steps

    def _report_is_due(self, step: int, now: float) -> bool:
        pause = self.report_seconds / MAX_REPORT_SHARE
        return self.report_cadence.is_due(self.reported, step, now) and now - self.reported.at >= pause

    def _after_step(self, asked: Callable[[], list[int]] | None) -> int:
        """What belongs to a meeting. Gives 0, or one more than the highest rank that was told to stop."""
        agreed = ControlFlags()
        if asked or self._is_question(self.step):
            agreed = ControlFlags.read((asked or self._ask(self.step))())
            self.early, self.next_question = agreed.early, self.step + 1 + agreed.silent
            self.checkpoints.proceed(agreed.writing)
        now = self.clock()
        # Nothing is saved unseen.
        if agreed.check or agreed.save or agreed.copy or agreed.stop or self.step == self.total_steps:
            self.guard.check(self.step)
        self._record()
        if agreed.save and self.step < self.total_steps:  # the end has a save of its own
            self.heartbeat.enter(Phase.SAVING)
            self._keep_lines()
            self.checkpoints.save(self.step, now)
        if self.step == self.total_steps:
            return 0  # done anyway: ending well beats stopping
        if agreed.stop:
            return agreed.stop
        evaluates = self._evaluates(self.step)
        if evaluates:
            self._evaluate()
        if evaluates or agreed.report:
            self._report(now)
        self.settled = self.step
        if self.buddies is not None and (agreed.copy or agreed.save):  # no copy may be older than a checkpoint
            self._moved()  # the copy before may still be on its way
            self.buddies.keep(self.step)
        return 0

    def _evaluates(self, step: int) -> bool:
        """Whether an evaluation belongs to this meeting. The end has one of its own."""
        every = self.evaluate_every or 0
        return self.task.eval_data is not None and every > 0 and self.strategy.is_interval_due(every, step)

    def _record(self) -> None:
        """What is measured of this step, over all ranks, if it is one of those that are written down."""
        if self.record_every and self.strategy.is_interval_due(self.record_every, self.step):
            self.records.training(self.step, self.order.epoch(self.step - 1), *self.measures.of_step())

    def _keep_lines(self) -> None:
        """Before a checkpoint says that it has all happened, and deletes others. Who led once and does not lead now has no hold of the files."""
        if self.group.is_rank_zero:
            self.records.sync()
            self.checkpoints.spare(self.records.best_steps, self.step)

    def abandon(self) -> None:
        """This rank fails. What was handed over is not lost."""
        self.checkpoints.abandon()
        self._keep_lines()

    def leave(self) -> None:
        """Told to stop while there is no group: what this rank holds need not be lost, if it is sound."""
        self.strategy.rollback()
        if (
            digest_tensors(self.strategy.replicated_tensors())[1]
            and digest_tensors(self.strategy.rank_local_tensors())[1]
        ):
            self.checkpoints.leave(self.met, self.clock())

    def _evaluate(self) -> None:
        """Measure, write it down, keep the best, and see whether it is enough."""
        if self.task.eval_data is None or self.evaluated == self.step:
            return
        self.evaluated = self.step
        self.checkpoints.settle_copy()  # what was due here is written meanwhile
        self.heartbeat.enter(Phase.REPORTING)
        way = self.strategy.dp_info, self._measures, self.strategy.microbatches, self.strategy.autocast
        with self.meter.paused():
            self.metrics = evaluate(self.task, self.strategy.evaluation_model(), self.group, *way)
        leads, holds = self.group.is_rank_zero, self.checkpoints.holds
        improved = self.records.evaluated(self.step, self.metrics, holds)
        save, stop = self.group.all_reduce_max([leads and improved, leads and self.records.verdict is not None])
        self.checkpoints.spare(self.records.best_steps, self.step)
        if save:
            self.guard.check(self.step)
            self.heartbeat.enter(Phase.SAVING)
            self.checkpoints.save_best(self.step, self.clock(), self.is_over)
        if stop and self.step < self.total_steps:
            self._stop_early()

    def _measures(self, phase: Phase) -> None:
        """Hears of each batch that is evaluated: that may outlast a grace period, and a group that is over has no use for it."""
        told = self.stop.asked and self.outlives and self.step < self.total_steps and self.checkpoints.alone
        if told or self.is_over():
            raise PeerGoneError("the group was over in the middle of an evaluation")
        self.heartbeat.enter(phase)

    def _stop_early(self) -> None:
        """Only rank 0 reports, so only it needs to know why."""
        self.total_steps = self.step
        self.ending = self.records.verdict if self.group.is_rank_zero else None

    def _report(self, now: float, *, last: bool = False) -> None:
        """Loss and speed are of the whole group, so every rank takes part."""
        self.heartbeat.enter(Phase.REPORTING)
        began = self.clock()
        told = self.group.all_gather_floats([*self.meter.sums, self.heartbeat.pop_mean_compute_seconds()])
        loss_sum, counted, _ = told.sum(0).tolist()
        loss, speed = self.meter.read(loss_sum, counted)
        loss = loss if self.strategy.reports_loss else None
        self.reported = StepTime(self.step, now)
        self.suspicion = reading(self.suspicion, told[:, 2].tolist())
        progress = Progress(
            step=self.step,
            total_steps=self.total_steps,
            epoch=self.order.epoch(max(0, self.step - 1)),
            loss=loss,
            samples_per_second=round(speed, 1) if speed else None,
            metrics={**self.metrics, **self.measures.of_strategy(), **self.measures.of_wire(self.step)},
            straggler=self.suspicion.named,
            unchanged_since=self.guard.unchanged_since,
            parameters_changed=self.guard.parameters_changed,
            best=self.records.best(self.checkpoints.holds) if self.group.is_rank_zero else None,
            evaluated=bool(self.metrics),
            ended=self.ending if last and self.step == self.total_steps else None,
        )
        self.report_seconds = self.clock() - began
        if self.group.is_rank_zero:
            self.reporter.progress(progress, last=last)

    def _halt(self, told: int) -> bool:
        """Told to stop: save this very step, so that nothing is lost. A rank that was not told says whose stop it was."""
        self._report(self.clock(), last=True)
        self.heartbeat.enter(Phase.SAVING)
        self._keep_lines()
        lives_on = self.outlives and not self.stop.asked
        (self.checkpoints.hand_over if lives_on else self.checkpoints.settle)(self.step, self.clock())
        if self.stop.asked and not lives_on:  # who was told only now has yet to wait for its save, in `leave`
            return False
        raise PeerStoppedError(f"rank {told} was told to stop; the group ended with it at step {self.step}")

    def _finish(self) -> None:
        """The result is saved before anything else can go wrong; nobody leaves before everybody is done."""
        now = self.clock()
        with self.meter.paused():  # the way to the disk, and to a second tier, would look like slow steps
            self.heartbeat.enter(Phase.SAVING)
            self._keep_lines()
            self.guard.check(self.step)
            self.checkpoints.conclude(self.step, now)
            self.heartbeat.enter(Phase.REPORTING)
            self.group.barrier()  # rank 0 may be long at the disk: who waits must be seen to wait
        self._evaluate()
        self._report(now, last=True)
        self._keep_lines()
        self.heartbeat.enter(Phase.REPORTING)
        self.group.barrier()
