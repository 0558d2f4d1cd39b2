"""The shell of the agent: carries events to `decide` and actions to processes, stream and logs."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path, PurePosixPath
from threading import Thread
from typing import TYPE_CHECKING

from disttrain_contract import paths
from disttrain_contract.drill import PARTITION_SECONDS, PARTITION_SIGNAL, DrillReport, DrillRequest
from disttrain_contract.env import IMAGE_DIGEST, WorkerEnv
from disttrain_contract.exits import describe
from disttrain_contract.messages import (
    AgentState,
    Assignment,
    Failure,
    GroupAborted,
    Membership,
    Progress,
    RankBody,
    RankEvent,
    Reconfigure,
    Report,
)
from disttrain_contract.topology import master_port
from disttrain_runtime.agent import state_machine as d
from disttrain_runtime.agent.cgroup import memory_group
from disttrain_runtime.agent.diagnose import Death, cannot_start, diagnose
from disttrain_runtime.agent.forkserver.client import Warm
from disttrain_runtime.agent.launch import (
    SCRIPT_PRELOAD,
    SPARE,
    RankSpec,
    job_directory,
    parent_environment,
    place_environment,
    preload,
    rank_specs,
    spare_spec,
)
from disttrain_runtime.agent.oom import OomKills
from disttrain_runtime.agent.output import Output
from disttrain_runtime.agent.rank_process import Listener, RankProcess
from disttrain_runtime.agent.reports import Told, present
from disttrain_runtime.agent.spares import Spares
from disttrain_runtime.agent.supervisor import Supervisor
from disttrain_runtime.agent.termination import write_last_words
from disttrain_runtime.agent.watchdog import detection as hang
from disttrain_runtime.agent.watchdog.monitor import Alarm, Watch
from disttrain_runtime.checkpoint.previous_run import is_run_refused
from disttrain_runtime.checkpoint.run_record import build_record
from disttrain_runtime.system.devices import count_visible_gpus, processes_per_worker

if TYPE_CHECKING:
    from disttrain_runtime.agent.stream import Stream

RESERVED_SECONDS = 3.0
"""Of the pod's grace period, for our own end: last report, last words, last log lines."""
FLUSH_SECONDS = 2.0
"""For the operator to read the last report; the termination message says the same, only later."""
VOLUME_SECONDS = 5.0
"""How long the first ranks wait for the job's directory; a volume that hangs is the ranks' to report."""
SCRIPT_ROOM = 1 << 30
"""Bytes of memory limit below which a program that is not ours is not preloaded: it may have been measured to fit."""


@dataclass(frozen=True, slots=True)
class PodPaths:
    """Files that the kubelet puts into the pod."""

    token_file: PurePosixPath = paths.TOKEN_FILE
    termination_log: PurePosixPath = paths.TERMINATION_LOG


class App:
    """One agent, on one event loop, in the main thread."""

    def __init__(self, worker: WorkerEnv, places: PodPaths, environment: Mapping[str, str]) -> None:
        self._worker = worker
        self._places = places
        self._environment = environment
        self._loop = asyncio.get_running_loop()
        self._rules = d.Rules(
            job_uid=worker.job_uid,
            worker_index=worker.worker_index,
            stop_seconds=max(worker.run.grace_seconds - RESERVED_SECONDS, worker.run.grace_seconds / 2),
            alone=not worker.operator_url,
            task=worker.run.entrypoint is not None,
        )
        self._agent = d.Agent()
        self._told = Told()
        self._drill: DrillReport | None = None
        self._processes = processes_per_worker(worker.run.processes_per_worker, count_visible_gpus(environment))
        self._memory = OomKills(memory_group())
        self._timer: asyncio.TimerHandle | None = None
        self._leaving: asyncio.Future[int] = self._loop.create_future()
        directory = job_directory(worker)
        self._output = Output(directory, worker.worker_index, self._room_soon)
        self._volume_ready = asyncio.ensure_future(_make(directory))
        self._warm = self._make_warm()
        listener = Listener(self._heard_lines, self._heard_message)
        self._supervisor = Supervisor(listener, self._rank_exited, init=True, warm=self._warm)
        spare = spare_spec(worker, self._processes, environment)
        self._spares = Spares(self._supervisor, self._memory, spare, self._is_over, self._output.say)
        self._watch = self._make_watch()
        self._stream = None if self._rules.alone else self._dial()
        if self._warm is not None:
            self._warm.on_change = self._on_fork_server_change

    @property
    def report(self) -> Report:
        """The whole present state."""
        watch = self._watch
        report = present(self._agent, self._told, self._processes, self._loop.time(), watch.stall, watch.waiting)
        fork_server_error = self._warm.error if self._warm is not None else None
        return replace(report, drill=self._drill, fork_server_error=fork_server_error)

    async def run(self, early: Sequence[int] = ()) -> int:
        """Until the pod's work is over; the exit code. `early`: signals that came before we could listen."""
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._apply, d.Terminated())
        self._loop.add_signal_handler(
            PARTITION_SIGNAL, time.sleep, PARTITION_SECONDS
        )  # a fire drill: nothing gets in or out
        self._loop.set_exception_handler(self._defect)
        dialing = asyncio.create_task(self._stream.run()) if self._stream else None
        if self._worker.worker_index >= self._worker.workers:
            self._stand_by()
        if early:
            self._apply(d.Terminated())
        elif self._rules.alone:
            self._apply(d.Assigned(self._assign_alone()))
        code = await self._leaving
        self._output.say(f"leaving: {self._agent.state}, {describe(code)}")
        write_last_words(self.report, self._places.termination_log)
        self._watch.close()
        self._supervisor.dismiss()
        if self._warm is not None:
            self._warm.close()
        self._supervisor.end_strays()
        if self._stream is not None and dialing is not None:
            await self._stream.flush(FLUSH_SECONDS)
            dialing.cancel()
        return code

    def abandon(self) -> None:
        """After a defect: leave nothing running."""
        self._supervisor.kill()

    def drain(self) -> None:
        """Write what is left of the logs."""
        self._output.drain(FLUSH_SECONDS)

    def _dial(self) -> Stream:
        # Imported here, while the warm parent, which everybody will wait for, imports torch already.
        from disttrain_runtime.agent.stream import Dial, Stream

        worker = self._worker
        dial = Dial(worker.operator_url, worker.operator_ca, self._places.token_file)
        return Stream(dial, lambda: self.report, self._assigned, self._stream_changed, self._output.say)

    def _make_warm(self) -> Warm | None:
        modules = preload(self._worker.run, self._environment.get("PATH"))
        limit = self._memory.limit_bytes()
        if not modules or (modules == SCRIPT_PRELOAD and limit is not None and limit < SCRIPT_ROOM):
            return None
        environment = parent_environment(self._worker, self._processes, self._environment)
        return Warm(modules, environment, self._output.say, self._memory.excuse)

    def _on_fork_server_change(self) -> None:
        if self._warm is not None and self._warm.ready:
            self._spares.replenish()
        self._changed(urgent=True)

    def _make_watch(self) -> Watch:
        run, spinning = self._worker.run, count_visible_gpus(self._environment) > 0
        rules = hang.Rules(timeout=run.hang_timeout_seconds, spinning=spinning, scripts=run.entrypoint is None)
        alarm = Alarm(self._output.stacks, self._hung, self._killed, lambda: self._changed(urgent=True))
        return Watch(rules, lambda: self._supervisor.ranks, alarm)

    def _hung(self, rank: RankProcess, failure: Failure) -> None:
        """It cannot say so itself."""
        self._heard_message(rank.spec, RankEvent.FAILURE, failure)

    def _killed(self, rank: RankProcess) -> None:
        """What is decided about it need not wait until the kernel has taken its memory apart."""
        if rank in self._supervisor.ranks and (failure := self._diagnose(rank, -signal.SIGKILL)) is not None:
            self._heard_message(rank.spec, RankEvent.FAILURE, failure)

    def _assign_alone(self) -> Assignment:
        """What an operator would say to the only worker of a job."""
        members = Membership(
            incarnation=1,
            workers=1,
            processes_per_worker=self._processes,
            master_addr="127.0.0.1",
            master_port=master_port(1),
        )
        return Assignment(job_uid=self._worker.job_uid, incarnation=1, membership=members)

    def _assigned(self, assignment: Assignment) -> None:
        """Not within the stream, which survives every error of its own, but not ours."""
        self._loop.call_soon(self._apply, d.Assigned(assignment))

    def _stream_changed(self, connected: bool) -> None:
        self._loop.call_soon(self._apply, d.StreamChanged(connected))

    def _apply(self, event: d.Event) -> None:
        """The one way in: every event, one after the other."""
        before = self._agent
        self._agent, actions = d.decide(self._rules, before, event, self._loop.time())
        if self._agent.incarnation != before.incarnation:
            self._told = self._told.next_incarnation()
            self._drill = None
            self._watch.begin()
            self._output.incarnation = self._agent.incarnation
            if self._agent.state is AgentState.IDLE:
                self._output.say(f"incarnation {self._agent.incarnation}: waiting for the group")
        failure = self._agent.failure
        if failure is not None and failure != before.failure:
            self._output.say(f"rank {failure.rank} failed: {failure.message}")
        self._supervisor.wait_for_descendants = self._agent.graceful and not self._rules.task
        for action in actions:
            self._do(action)
        if _has_no_seat(self._agent) and not _has_no_seat(before):
            self._stand_by()
        if self._agent != before:
            self._schedule()
            self._changed(urgent=True)

    def _do(self, action: d.Action) -> None:
        match action:
            case d.Start(members, group_rank):
                self._protect_previous_logs(members)
                self._move(members, group_rank)
                self._start_when_ready(members, group_rank)
            case d.Hold(incarnation):
                self._supervisor.hold(Reconfigure(incarnation=incarnation))
            case d.Terminate(spare):
                self._watch.over()
                self._output.say("asking the ranks to end")
                self._supervisor.terminate(spare)
            case d.Kill(only):
                self._output.say("killing the ranks: they had their time to end")
                self._supervisor.kill(only)
            case d.Break(drill):
                self._output.say(
                    f"{drill.fault} of rank {drill.rank}: a fire drill that the job has planned (spec.drill)"
                )
                self._record_drill(self._agent.incarnation, DrillReport(request=drill))
                Thread(target=self._break, args=(drill, self._agent.incarnation), daemon=True).start()
            case d.Leave(code):
                if not self._leaving.done():
                    self._leaving.set_result(code)

    def _break(self, drill: DrillRequest, incarnation: int) -> None:
        """On a thread of its own."""
        from disttrain_runtime.agent.fault_injection import carry_out  # hardly any agent needs it

        def say(line: str) -> None:
            self._loop.call_soon_threadsafe(self._output.say, f"fire drill: {line}")

        def report(outcome: DrillReport) -> None:
            self._loop.call_soon_threadsafe(self._record_drill, incarnation, outcome)

        def is_cancelled() -> bool:
            agent = self._agent
            return agent.incarnation != incarnation or agent.state is not AgentState.RUNNING or self._is_over()

        carry_out(drill, say, report, is_cancelled)

    def _record_drill(self, incarnation: int, outcome: DrillReport) -> None:
        if incarnation == self._agent.incarnation:
            self._drill = outcome
            self._changed(urgent=True)

    def _protect_previous_logs(self, members: Membership) -> None:
        worker, directory = self._worker, job_directory(self._worker)
        if directory is not None and worker.run.entrypoint is not None:
            run = build_record(worker.job_uid, worker.run, {**self._environment, IMAGE_DIGEST: members.image_digest})
            self._output.is_refused = partial(is_run_refused, Path(directory), run, worker.run.checkpoint.resume)

    def _move(self, members: Membership, group_rank: int) -> None:
        """Ranks that live go to the next group at once, whatever the others still wait for."""
        for spec in rank_specs(self._worker, members, group_rank, self._environment):
            if spec.local_rank in self._agent.live:
                self._supervisor.move(spec, self._order(members, group_rank, spec))

    def _order(self, members: Membership, group_rank: int, spec: RankSpec) -> Reconfigure:
        place = place_environment(self._worker, members, group_rank, spec.local_rank)
        return Reconfigure(incarnation=members.incarnation, environment=place)

    def _start_when_ready(self, members: Membership, group_rank: int) -> None:
        """What new ranks will stand on: the job's directory, and the process that they are forked from."""
        # A fork server that is being replaced must not delay a recovery that needs no new process.
        forks = members.processes_per_worker > len(self._agent.live) + self._supervisor.spares
        awaited = (self._volume_ready, *((self._warm.decided,) if self._warm is not None and forks else ()))
        for thing in awaited:
            if not thing.done():
                thing.add_done_callback(lambda _: self._start_when_ready(members, group_rank))
                return
        self._start(members, group_rank)

    def _start(self, members: Membership, group_rank: int) -> None:
        agent = self._agent
        if agent.leaving is not None or agent.ending or not members.incarnation == agent.started == agent.incarnation:
            return  # overtaken while the volume was made ready, or the warm parent
        live, self._watch.alone = set(self._agent.live), members.workers == 1
        if not live:
            self._supervisor.end_strays()
        self._memory.begin()  # whoever was killed for memory before has been diagnosed
        moved = len(live)
        for spec in rank_specs(self._worker, members, group_rank, self._environment):
            if spec.local_rank in live or self._supervisor.adopt(spec, self._order(members, group_rank, spec)):
                live.add(spec.local_rank)
                continue
            try:
                self._supervisor.start(spec)
            except (OSError, ValueError) as error:
                self._agent = d.started(self._agent, frozenset(live))
                failure = cannot_start(spec.rank, spec.local_rank, spec.argv[0] if spec.argv else "", error)
                self._apply(d.RankEnded(spec.local_rank, failure))
                return
            live.add(spec.local_rank)
        self._agent = d.started(self._agent, frozenset(live))
        kept = f", kept {moved}" if moved else ""
        self._output.say(f"incarnation {members.incarnation}: started {len(live) - moved} of the group's ranks{kept}")
        self._changed(urgent=True)
        self._keep_spares(1)

    def _stand_by(self) -> None:
        """All that a pod without a seat can do: build its ranks, so that nobody waits for them when it gets one."""
        if self._warm is not None:
            self._warm.decided.add_done_callback(lambda _: self._keep_spares(self._processes))

    def _keep_spares(self, count: int) -> None:
        """What a dead rank will be replaced from."""
        if self._rules.regroups:
            self._spares.keep(count)

    def _is_over(self) -> bool:
        return self._agent.leaving is not None or self._agent.ending is not None

    def _rank_exited(self, rank: RankProcess, status: int) -> None:
        if rank.junk:
            self._output.say(f"rank {rank.spec.rank} wrote {rank.junk} lines to its report pipe that are not reports")
        failure = self._diagnose(rank, status)
        self._told = self._told.bury(rank.spec.local_rank)
        self._apply(d.RankEnded(rank.spec.local_rank, failure))

    def _diagnose(self, rank: RankProcess, status: int) -> Failure | None:
        local_rank = rank.spec.local_rank
        beat = rank.board.beat()  # exact, or 0 before a group's first step; what was told may be a second old
        return diagnose(
            Death(
                rank=rank.spec.rank,
                local_rank=local_rank,
                status=status,
                stderr=rank.stderr,
                said=self._told.failures.get(local_rank),
                oom_kills=self._memory.of_ranks(),
                memory_limit=self._memory.limit_bytes(),
                signalled=rank.signalled,
                step=(beat.step if beat is not None else 0) or self._told.step,
            )
        )

    def _heard_lines(self, spec: RankSpec, lines: list[bytes]) -> None:
        self._output.lines(spec, lines)
        if self._output.full:
            self._supervisor.pause()

    def _room_soon(self) -> None:
        """Called on the writer's thread."""
        with suppress(RuntimeError):  # the loop is gone: these are the last lines
            self._loop.call_soon_threadsafe(self._supervisor.resume)

    def _heard_message(self, spec: RankSpec, event: RankEvent, body: RankBody) -> None:
        if spec.rank == SPARE:
            return  # it has no place yet, so nothing that it says is about the job
        if isinstance(body, Progress) and self._rules.regroups and self._told.restore is None and spec.rank == 0:
            return  # of the group before: a group's first word is what it starts from
        first = self._told.progress is None  # the first step of a group is what everybody waits for
        self._told = self._told.hear(spec.local_rank, body)
        if isinstance(body, GroupAborted):
            if body.incarnation == self._agent.incarnation:
                self._apply(d.RankHolds(spec.local_rank, body.failure))
        elif isinstance(body, Failure):
            death = Death(rank=spec.rank, local_rank=spec.local_rank, status=0, said=body, step=self._told.step)
            if (failure := diagnose(death)) is not None:
                self._apply(d.RankFailed(spec.local_rank, failure))
        self._changed(urgent=first or event is not RankEvent.PROGRESS)

    def _changed(self, urgent: bool) -> None:
        if self._stream is not None:
            self._stream.changed(urgent)

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        wake_at = self._agent.wake_at()
        self._timer = self._loop.call_at(wake_at, self._apply, d.Tick()) if wake_at is not None else None

    def _defect(self, _loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        """One of our callbacks raised: better an agent that ends than one that no longer decides."""
        error = context.get("exception")
        if "handle" not in context:  # a transport's trouble, which the stream gets over
            self._output.say(f"{context.get('message')}: {error}")
        elif not self._leaving.done():
            self._leaving.set_exception(error if isinstance(error, Exception) else RuntimeError(str(context)))


def _has_no_seat(agent: d.Agent) -> bool:
    wanted = agent.wanted
    if wanted is None or agent.live:
        return False
    return wanted.membership is None and wanted.group_rank is None and wanted.stop is None


async def _make(directory: PurePosixPath | None) -> None:
    """The job's directory, for scripts that count on it. What is wrong with the volume, the ranks will find out."""
    if directory is None:
        return
    try:
        async with asyncio.timeout(VOLUME_SECONDS):
            await asyncio.to_thread(os.makedirs, directory, exist_ok=True)
    except (OSError, TimeoutError):
        return
