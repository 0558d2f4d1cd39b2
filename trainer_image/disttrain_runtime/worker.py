"""One rank: `python -m disttrain_runtime.worker`, started by the agent, by torchrun, or by hand.

torchrun --nproc-per-node 2 -m disttrain_runtime.worker --entrypoint digits.task:build -- --epochs 3
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

import torch

from disttrain_contract import env as contract
from disttrain_contract.drill import process_name
from disttrain_contract.exits import ExitCode, from_signal
from disttrain_contract.messages import Failure
from disttrain_contract.stall import Phase
from disttrain_runtime.config import WorkerConfig, from_command_line, from_env
from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.group import abort_group, is_group_aborted, leave_group
from disttrain_runtime.distributed.rendezvous import form_group, select_device
from disttrain_runtime.errors import ClassifiedFailure, PeerGoneError, WorkerError, classify_failure, is_peer_failure
from disttrain_runtime.metrics.reporting import Reporter, print_line
from disttrain_runtime.recovery.control import Orders, can_hear
from disttrain_runtime.recovery.heartbeat import Heartbeat, track_compilation
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.recovery.state_transfer import NO_STATE
from disttrain_runtime.strategies import StrategyHooks, make_strategy
from disttrain_runtime.system.process import set_process_name
from disttrain_runtime.system.reverse_lookups import disable_reverse_lookups
from disttrain_runtime.trainer.entrypoint import build_task
from disttrain_runtime.trainer.loop import Training


class Worker:
    """One rank from its configuration to its exit code."""

    def __init__(self, config: WorkerConfig, heartbeat: Heartbeat) -> None:
        self.config, self.heartbeat = config, heartbeat
        self.reporter = Reporter(config.report_fd, print_line, time.monotonic)
        self.training: Training | None = None
        self._guard = threading.Lock()
        """Held while it is decided to cut connections, and while they are cut, so that they are never those of the next group."""
        self._seen = heartbeat.at
        """Where this rank was when it was last asked whether it waits: NCCL sends nothing by TCP that would tell."""
        self._connections: GroupSockets | None = None
        """Of the present group; None between two groups."""
        self._broken: GroupSockets | None = None
        """Those that were cut last."""
        fd = config.report_fd
        self.orders = Orders(fd, self._heard, self._bring_out) if fd is not None and can_hear(fd) else None
        if self.orders is not None:
            self.orders.listen()

    def run(self) -> int:
        """Build, meet the others, train. The task is built first: a mistake in it needs nobody else to be found."""
        make_deterministic()
        disable_reverse_lookups()
        training = None
        if self.config.spare:
            training = None if torch.cuda.is_available() else self._build()  # which GPU, its place will tell
            if not self._take_place(0):
                return ExitCode.STOPPED
        training = training or self._build()
        self.training = training
        while True:
            try:
                finished = self._train(training)
            except Exception as error:
                if not self._hold(error):
                    raise
            else:
                leave_group()
                return ExitCode.DONE if finished else ExitCode.STOPPED

    def _build(self) -> Training:
        config, device = self.config, select_device(self.config.rank_info)
        if device.type == "cuda":
            torch.cuda.set_device(device)  # "cuda" alone means this one, in the task's code and in kernels of its own
        reseed(config.run.seed, RngStream.BUILD, 0, 0)
        task = build_task(config.entrypoint, config.run.args)
        hooks = StrategyHooks(
            enter=self.heartbeat.enter,
            before_update=lambda: training.before_update(),
            is_aborted=lambda: self._broken is not None and self._broken is self._connections,
        )
        strategy = make_strategy(config.run.strategy, task, device, hooks)
        training = Training(config, task, strategy, self.reporter, time.monotonic, self.heartbeat)
        training.is_over, training.outlives = self._is_replaced, self.orders is not None
        training.warm_up()
        track_compilation(self.heartbeat)
        return training

    def _train(self, training: Training) -> bool:
        self.heartbeat.begin()
        self._connect(connections := GroupSockets())
        training.measures.begin(connections)
        self.heartbeat.enter(Phase.RENDEZVOUS)
        group = form_group(self.config.rank_info, self._is_over)
        if self._broken is not None:  # all have left that group, and nothing more of it may arrive in this one's memory
            self._broken.hang_up()
        self.heartbeat.enter(Phase.STARTING)
        if self._is_over():  # said before there were connections to cut
            raise PeerGoneError("the group was over before it began")
        return training.run(group, self.config.identity)

    def _hold(self, error: Exception) -> bool:
        """The group is broken, and this rank is not to blame: keep everything, wait for a place in the next group.

        False when it is this rank's own failure, or there is nobody to wait for, or it was told to stop meanwhile.
        """
        training = self.training
        if self.orders is None or training is None or not (is_peer_failure(error) or is_group_aborted()):
            return False
        with self._guard:
            self._break()
        leave_group()
        self._connect(None)
        if not training.stop.asked:
            self.reporter.holding(
                self.config.identity.incarnation, self._failure(classify_failure(error)), _known(training.met)
            )
            if self._take_place(self.config.identity.incarnation):
                return True
        training.leave()
        return False

    def _take_place(self, incarnation: int) -> bool:
        """Wait for the order that tells where this rank belongs next. False: told to stop."""
        assert self.orders is not None, "a spare without an agent"
        training = self.training
        self.heartbeat.enter(Phase.RECONFIGURING)
        order = self.orders.wait(incarnation, lambda: training is not None and training.stop.asked)
        if order is None or order.environment is None:
            return False
        os.environ.update(order.environment)
        os.environ.pop(contract.SPARE, None)
        self.config = from_env(os.environ)
        set_process_name(process_name(self.config.rank_info.rank))
        self.heartbeat.enter(Phase.STARTING)  # on a GPU it builds only now
        return True

    def _is_replaced(self) -> bool:
        """Whether a newer group than the present one is called for."""
        return self.orders is not None and self.orders.newer_than(self.config.identity.incarnation)

    def _is_over(self) -> bool:
        """The same, or no group any more."""
        return self._is_replaced() or (self.training is not None and self.training.stop.asked)

    def _bring_out(self) -> bool:
        """On the listening thread: a group that is over and has lost a rank has nothing left to finish. Whether no wait is left to end."""
        with self._guard:
            if not self._is_replaced() or self._connections is None:
                return True
            # In a last save that all write together, a peer may be gone because it is done.
            if lost := self.heartbeat.phase is not Phase.SAVING and self._connections.lost():
                self._break()
            return lost

    def _heard(self) -> None:
        """On the listening thread: end the wait of the rank's own thread. Whoever was told to stop needs its group for the last save."""
        with self._guard:
            before, self._seen = self._seen, self.heartbeat.at
            if (
                self._is_replaced()
                and self._connections is not None
                and self._connections.at_rest()
                and self._seen == before
            ):
                self._break()

    def _connect(self, connections: GroupSockets | None) -> None:
        with self._guard:
            self._connections = connections

    def _break(self) -> None:
        if self._connections is not None:
            self._broken = self._connections
            abort_group(self._broken)

    def fail(self, error: BaseException) -> int:
        """Say what happened, let go of the peers, and give the exit code."""
        if self.training is not None and self.training.stop.asked and is_peer_failure(error):
            return ExitCode.STOPPED  # told to stop, and a peer was quicker
        verdict = classify_failure(error)
        self.reporter.failure(self._failure(verdict))
        with self._guard:
            self._break()  # else two that fail together wait for each other to close
        with suppress(Exception):
            leave_group()
        sys.stderr.write(verdict.traceback or f"{type(error).__name__}: {verdict.message}\n")
        if self._broken is not None:
            self._broken.linger()
        if self.training is not None:
            with suppress(Exception):
                self.training.abandon()
        return verdict.exit_code

    def _failure(self, verdict: ClassifiedFailure) -> Failure:
        place = self.config.rank_info
        return Failure(
            rank=place.rank,
            local_rank=place.local_rank,
            exit_code=verdict.exit_code,
            failure_class=verdict.failure_class,
            message=verdict.message,
            traceback=verdict.traceback,
            step=_known(self.training.step) if self.training is not None else None,
            fenced_by=verdict.fenced_by,
        )


def _known(step: int) -> int | None:
    return step if step != NO_STATE else None


def make_deterministic() -> None:
    """On the CPU equal steps give equal bits, at no cost worth naming. On a GPU this would cost speed, so it is left alone."""
    if torch.cuda.is_available():
        return
    torch.use_deterministic_algorithms(True, warn_only=True)
    # Only a program that reads memory it never wrote could notice; filling all new memory costs time in every step.
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]


_KEPT: list[object] = []
"""Until this process ends (see `leave`): what is let go of is taken apart, and a broken group may wait for peers that are gone."""


def main(argv: Sequence[str], env: Mapping[str, str]) -> int:
    """The exit code of this rank."""
    try:
        config = from_env(env) if contract.RUN in env and not argv else from_command_line(argv, env)
    except (WorkerError, ValueError, TypeError) as error:
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
        return ExitCode.USER_ERROR
    set_process_name(process_name(None if config.spare else config.rank_info.rank))
    worker = Worker(config, Heartbeat.from_env(env))
    _KEPT.append(worker)
    try:
        return worker.run()
    except KeyboardInterrupt:
        return from_signal(signal.SIGINT)  # a person at a terminal, who knows why
    except BaseException as error:  # whatever it is, the agent must hear of it
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch's handler raises wherever we are, and would here, too
        _KEPT.append(error)  # and the frames that it passed, with what they hold
        return worker.fail(error)


def leave(exit_code: int) -> None:
    """End at once: destructors of a broken group may wait for peers that are gone."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_code)


if __name__ == "__main__":
    leave(main(sys.argv[1:], os.environ))
