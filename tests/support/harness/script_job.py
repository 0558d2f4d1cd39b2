"""Runs an unchanged script on forked ranks, with the test in the role of the agent and the planner.

The ranks get the environment and the entry point that an agent gives them, but nothing has to import torch. Use this
for what the ranks do by themselves, and `LocalRun` for a decision of the agent or the planner. A script's fault that
kills its agent would kill pytest, so kill the ranks and clear `memory` instead.

Example:
    job = ScriptJob(tmp_path, with_fault("kill", 1, 25, "ddp_loop.py"), resume_loops=True, snapshot_every_steps=7)
    job.run(failures=1)
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import socket
import sys
import time
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import replace
from functools import cache
from multiprocessing import forkserver
from pathlib import Path
from typing import Any
from unittest import mock

from dev.cluster.paths import REPOSITORY
from dev.overlays import ensure_overlay
from dev.ports import allocate_port
from disttrain_contract import env as contract
from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import CheckpointConfig, RunConfig, WorkerEnv
from disttrain_contract.messages import (
    Failure,
    Finding,
    Instrumentation,
    RecoveryReport,
    Restore,
    merge_not_recoverable,
)
from disttrain_contract.rank_protocol import decode_rank_message
from disttrain_contract.rollback import RestoreRules
from disttrain_runtime.agent.forkserver import script
from disttrain_runtime.agent.launching.launch import build_rank_specs
from disttrain_runtime.agent.ranks.cleanup import kill_process_group
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory
from disttrain_runtime.checkpoint.step_rows import StepRowWriter
from disttrain_runtime.rank.heartbeat import HeartbeatPage
from support.harness.gloo_ranks import DEADLINE, MP_CONTEXT, RankMessages, start_process

PEER_SECONDS = 5.0
"""How long the peers of a failed rank may take to notice it and exit."""
DEFAULT_CHECKPOINTS = CheckpointConfig(every_seconds=600, has_default_interval=True)
"""The settings of a job that has chosen no interval, except that no timed save falls into a test."""
FRAMEWORK_IMPORTS = {
    "trainer": "from transformers import LlamaForCausalLM, Trainer",
    "lightning": "import lightning",
    "deepspeed": "import deepspeed; from transformers import LlamaForCausalLM, Trainer",
}


def save_every(steps: int, **settings: Any) -> CheckpointConfig:
    """Return settings with which each checkpoint is committed before the next step."""
    return CheckpointConfig(every_steps=steps, asynchronous=False, **settings)


def write_earlier(path: Path, text: str) -> None:
    """Write a file as a user would, who needs a moment to start the job. Otherwise its command may have written it."""
    path.write_text(text)
    time.sleep(0.05)


class ScriptJob:
    """A job whose ranks share one machine and one volume.

    Args:
        folder: The working directory. The job's directory is `folder/job`, so another job in this folder resumes.
        command: A command that starts with `python`.
        ranks: The number of ranks.
        workers: The number of pods, which have equally many of them.
        env: Further variables for the ranks.
        framework: A key of `FRAMEWORK_IMPORTS`. All jobs with it share one import, which takes about ten seconds.
        allow_incomplete: The value of `spec.recovery.allowIncomplete`.
        settings: Fields of `RunConfig`.

    Attributes:
        reports: The messages of all starts.
        rules: The rules for the next start. They follow the ranks' findings as those of the planner do.
        memory: The snapshots of all pods. Clear it to lose them.
    """

    def __init__(
        self,
        folder: Path,
        command: Sequence[str | Path],
        *,
        ranks: int = 2,
        workers: int = 1,
        env: Mapping[str, str] | None = None,
        framework: str | None = None,
        allow_incomplete: bool = False,
        **settings: Any,
    ) -> None:
        self.folder, self.job_dir = folder, folder / "job"
        self.job_dir.mkdir(parents=True, exist_ok=True)
        self.reports, self.memory = RankMessages(), SnapshotMemory()
        weakref.finalize(self, self.memory.clear)
        settings.setdefault("checkpoint", CheckpointConfig(every_steps=1000))
        self._worker = WorkerEnv(
            job="job", job_uid=uuid.uuid4().hex, namespace="test", pod_name="job-0", pod_uid="pod", pod_ip="127.0.0.1",
            node_name="node", worker_index=0, workers=workers, operator_url="", checkpoint_mount=str(folder),
            run=RunConfig(command=tuple(map(str, command)), **settings),
        )  # fmt: skip
        self._ranks, self._env, self._framework = ranks, env or {}, framework
        self._incarnation = self._damaged_step = 0
        self.rules = RestoreRules(allows_incomplete=allow_incomplete)
        self._log = folder / f"{self._worker.job_uid}.log"
        self._log.touch()
        self._running: list[_Rank] = []

    @property
    def log(self) -> str:
        """The output of all ranks in all starts."""
        return self._log.read_text(errors="replace")

    @property
    def digests(self) -> dict[int, str]:
        """The final digest that each rank has printed."""
        from support.harness.local_run import parse_digests  # Each rank would otherwise import the CLI.

        digests = parse_digests(self.log)
        assert len(digests) == self._ranks
        return digests

    @property
    def instrumentation(self) -> Instrumentation:
        """The last such message of rank 0."""
        return self.reports.of(Instrumentation, 0)[-1]

    @property
    def recovery(self) -> RecoveryReport:
        """The checks of the last restore."""
        return self.reports.of(RecoveryReport)[-1]

    @property
    def restores(self) -> list[str]:
        """Each restore of rank 0, as in "memory 25" or "volume 20"."""
        return [f"{restore.source} {restore.step}" for restore in self.reports.of(Restore, 0) if restore.step]

    @property
    def not_restored(self) -> list[str]:
        """The state that any recovery has not restored."""
        return sorted({name for report in self.reports.of(RecoveryReport) for name in report.not_restored})

    @property
    def not_recoverable(self) -> tuple[str, ...] | None:
        """What a recovery would lose by each rank's last test, or None without a test or without protection."""
        latest = {
            rank: body
            for rank, _, body in self.reports.messages
            if isinstance(body, Instrumentation) and (body.not_recoverable is not None or body.is_unprotected)
        }.values()
        return None if any(each.is_unprotected for each in latest) else merge_not_recoverable(latest)

    def assert_restored(self, source: str, step: int, *, repeated_steps: int) -> None:
        """Assert that the last recovery restored all state, and that this many steps had their earlier losses."""
        assert (source, step) in [(restore.source, restore.step) for restore in self.reports.restores]
        report = self.recovery
        assert (report.step, report.repeated_steps) == (step, repeated_steps), report
        assert not (report.not_restored or report.unchecked or report.doubt or report.difference), report

    def assert_all_restored(self, *, repeated_steps: list[int] | int) -> None:
        """Assert that every recovery restored all state.

        Args:
            repeated_steps: How many steps had their earlier losses, either after each recovery or in total.
        """
        counts, restores = {}, 0
        for rank, _, body in self.reports.messages:
            restores += rank == 0 and isinstance(body, Restore)
            if isinstance(body, RecoveryReport):
                assert body.checked, body
                assert not (body.not_restored or body.unchecked or body.doubt or body.difference), body
                counts[restores] = body.repeated_steps
        assert self.restores[-1].endswith(f" {self.recovery.step}"), "the last restore was not checked"
        assert not self.recovery.is_comparing, self.recovery
        found = list(counts.values())
        assert repeated_steps in (found, sum(found)), f"the restores {self.restores} have repeated {found} steps"

    def run(self, failures: int = 0) -> ScriptJob:
        """Assert that this many starts fail, and that the next one succeeds."""
        for _ in range(failures):
            assert not self.start(), "the start has not failed"
        assert self.start(), "the start has failed"
        return self

    def start(self, until: Callable[[], object] = lambda: False, **membership: Any) -> bool:
        """Run the next incarnation, and return whether all ranks have succeeded.

        Args:
            until: Is called repeatedly. The ranks are killed when it returns true, or when they wait after a `Finding`.
            membership: Further fields of `Membership`.
        """
        self._incarnation += 1
        workers = self._worker.workers
        members = Membership(
            incarnation=self._incarnation, workers=workers, processes_per_worker=self._ranks // workers,
            master_addr="127.0.0.1", master_port=allocate_port(), secret="secret", damaged_step=self._damaged_step,
            rules=self.rules, **membership,
        )  # fmt: skip
        self._damaged_step, printed = 0, len(self.log)
        with ExitStack() as stack:
            stack.callback(lambda: print(f"--- start {self._incarnation}\n{self.log[printed:][-6000:]}"))
            rows = stack.enter_context(closing(StepRowWriter(self.job_dir)))
            stack.callback(rows.drain, DEADLINE)
            pod = dict(rows.environment)
            if self._framework:
                stack.enter_context(fork_with_framework(self._framework))
                pod["PYTHONPATH"] = _build_search_path(self._framework)
            ranks = self._running = [
                stack.enter_context(closing(_Rank(spec.argv, {**spec.environment, **pod, **memory}, self._log)))
                for index, memory in enumerate(self._divide_memory())
                for spec in build_rank_specs(replace(self._worker, worker_index=index), members, index, self._env)
            ]
            has_succeeded = self._supervise(ranks, until)
        assert not self._framework or "preloading is off" not in self.log, "each rank imports the framework again"
        return has_succeeded

    def resize(self, ranks: int) -> None:
        """Give the next starts another number of ranks. As in new pods, they have only the checkpoints."""
        self._ranks = ranks
        self.memory.clear()

    def _divide_memory(self) -> list[dict[str, str]]:
        """Return the variables that give each pod its part of `memory`."""
        workers = self._worker.workers
        if not self._worker.run.recovers_from_memory:
            return [{}] * workers
        paths = self.memory.get_paths(self._ranks).split(os.pathsep)
        size = len(paths) // workers
        return [{contract.SHARD_FILES: os.pathsep.join(paths[index * size :][:size])} for index in range(workers)]

    def signal_ranks(self, number: int, *ranks: int, grace_seconds: float | None = None) -> None:
        """Send a signal to these ranks, or else to all. Call it from the `until` of `start`.

        With `grace_seconds`, they also learn that their pod terminates.
        """
        for rank in ranks or range(self._ranks):
            if grace_seconds is not None:
                self._running[rank].set_deadline(time.monotonic() + grace_seconds)
            os.kill(self._running[rank].process.pid, number)

    def _update_rules(self, message: object) -> None:
        if isinstance(message, RecoveryReport) and message.is_noisy and self.rules.repetition:
            self.rules = replace(self.rules, repetition=replace(self.rules.repetition, is_noise=True))
        if not isinstance(message, Failure):
            return
        if message.repetition is not None:
            self.rules = replace(self.rules, repetition=message.repetition)
        is_known = any(each.incarnation == self._incarnation for each in self.rules.rollbacks)
        if message.incomplete is not None and not is_known:
            # Each rank would otherwise import the operator.
            from disttrain_operator.core.diagnosis import rollback, source
            from disttrain_operator.core.model import Status

            status = Status(incarnation=self._incarnation, rollbacks=self.rules.rollbacks)
            history = source.SourceHistory(earlier=rollback.find_earlier_source(status, message.incomplete))
            chosen = source.choose_source(history, source.SourceFault.INCOMPLETE)
            status = rollback.record_rollback(status, message.incomplete, chosen)
            self.rules = replace(self.rules, rollbacks=status.rollbacks, repetition=None)

    def _supervise(self, ranks: list[_Rank], until: Callable[[], object]) -> bool:
        deadline = time.monotonic() + 2 * DEADLINE
        while True:
            codes = [rank.poll() for rank in ranks]
            for number, rank in enumerate(ranks):
                for event, body in map(decode_rank_message, rank.read_lines()):
                    self.reports.messages.append((number, event, body))
                    if isinstance(body, Finding) and body.is_waiting:
                        self._damaged_step = body.step
                    self._update_rules(body)
            if None not in codes or self._damaged_step or until():
                return set(codes) == {0}
            if any(codes):
                deadline = min(deadline, time.monotonic() + PEER_SECONDS)
            if time.monotonic() > deadline:
                assert any(codes), "the ranks hang"
                return False
            time.sleep(0.02)


def run_plain(folder: Path, command: Sequence[str | Path], **options: Any) -> ScriptJob:
    """Run a script in `folder/plain` without any part of the runtime attached, as torchrun would."""
    return ScriptJob(folder / "plain", command, instrumentation="None", **options).run()


def fork_with_framework(framework: str) -> AbstractContextManager[object]:
    """Return a context in which the processes of `MP_CONTEXT` start with a key of `FRAMEWORK_IMPORTS` imported."""
    # multiprocessing has no public way to choose between fork servers.
    return mock.patch.object(forkserver, "connect_to_new_process", _start_fork_server(framework).connect_to_new_process)


def _build_search_path(framework: str) -> str:
    """Return the PYTHONPATH of a framework's server. A rank with another value would discard the server's imports."""
    overlays = [ensure_overlay("deepspeed")] if framework == "deepspeed" else []
    sources = [REPOSITORY / folder for folder in (".", "operator", "tests", "trainer_image")]
    return os.pathsep.join(map(str, [*sources, *overlays]))


@cache
def _start_fork_server(framework: str) -> forkserver.ForkServer:
    """Start a server that has imported a framework, and that ends with this process."""
    from support.harness.local_run import build_environment

    run = json.dumps({"command": ["python", "-c", FRAMEWORK_IMPORTS[framework]]})
    environment = build_environment({contract.RUN: run, "PYTHONPATH": _build_search_path(framework)})
    server = forkserver.ForkServer()
    server.set_forkserver_preload(["support.preload_framework"])
    with mock.patch.dict(os.environ, environment):
        server.ensure_running()
    return server


class _Rank:
    def __init__(self, argv: Sequence[str], environment: dict[str, str], log: Path) -> None:
        self._page, self._unread = HeartbeatPage(), b""
        self._exit_code: int | None = None
        self._page.set_tolerated(())
        self._socket, theirs = socket.socketpair()
        environment[contract.HEARTBEAT_FILE] = self._page.path
        self.process = MP_CONTEXT.Process(target=_run_script, args=(argv, environment, theirs, log))
        with theirs:
            start_process(self.process)

    def poll(self) -> int | None:
        """Return the exit code. Like the agent, end the rank's loader workers, which keep its sockets open."""
        if self._exit_code is None and self.process.exitcode is not None:
            self._exit_code = self.process.exitcode
            kill_process_group(self.process.pid)
        return self._exit_code

    def set_deadline(self, at: float) -> None:
        self._page.set_deadline(at)

    def read_lines(self) -> list[bytes]:
        with suppress(BlockingIOError):
            while data := self._socket.recv(2**16, socket.MSG_DONTWAIT):
                self._unread += data
        *lines, self._unread = self._unread.split(b"\n")
        return lines

    def close(self) -> None:
        self.process.kill()
        self.process.join()
        self.poll()
        self._socket.close()
        self._page.close()


def _run_script(argv: Sequence[str], environment: dict[str, str], channel: socket.socket, log: Path) -> None:
    import numpy as np
    import torch

    os.setsid()
    os.chdir(log.parent)
    for number in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), number)
    sys.stdout, sys.stderr = (os.fdopen(number, "w", buffering=1, closefd=False) for number in (1, 2))
    fd = channel.detach()
    os.environ.update(environment | {contract.REPORT_FD: str(fd), contract.REPORT_INODE: str(os.fstat(fd).st_ino)})
    # A script without seeds would otherwise draw the fork server's numbers in every start.
    np.random.seed()
    torch.seed()
    # The fork server has imported Opacus, which configures logging and makes the runtime treat a script as private.
    sys.modules.pop("opacus", None)
    logging.root.handlers.clear()
    logging.root.setLevel(logging.WARNING)
    multiprocessing.set_start_method(None, force=True)  # Loader workers would inherit the method of the tests.
    # multiprocessing has replaced the server's search path, which may have an overlay, with the test's.
    sys.path += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path.insert(0, "")  # The script's folder replaces this entry.
    script.leave(script.main(argv, os.environ))
