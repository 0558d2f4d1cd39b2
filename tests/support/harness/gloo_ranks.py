"""Runs real worker processes with gloo, forked from a parent that has already imported torch."""

from __future__ import annotations

import faulthandler
import fcntl
import hashlib
import json
import multiprocessing
import os
import queue
import signal
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import EllipsisType
from typing import Any

from dev.ports import allocate_port
from dev.tun import enter_network
from disttrain_contract import env as contract
from disttrain_contract.checkpoint_files import RECORD_PREFIX, SHARD_KEY_PREFIX
from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Checkpoint, Failure, FailureClass, LoggedMetrics, Progress, Restore
from disttrain_contract.paths import CHECKPOINTS, MANIFEST
from disttrain_contract.rank_protocol import RankEvent, decode_rank_message
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory
from disttrain_runtime.checkpoint.fence import LOCK, FenceHolder
from disttrain_runtime.checkpoint.step_rows import StepRowWriter
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore
from disttrain_runtime.config import from_env
from support.harness import faulty_network
from support.harness.faulty_network import FaultyNetwork

USER = "TEST_RANK_UID"
"""The environment variable with the UID that a rank switches to."""
DEADLINE = 90.0
"""The default limit for a wait, in seconds. It is exceeded only if a rank hangs or the machine is very slow."""
IMPORT_SECONDS = 900.0
"""Ends a test whose fork server hangs."""

# This must precede the import of torch. Spinning threads would slow down all ranks.
os.environ["OMP_NUM_THREADS"] = "1"
MP_CONTEXT = multiprocessing.get_context("forkserver")
MP_CONTEXT.set_forkserver_preload(["tests.preload"])


def start_process(process: BaseProcess) -> None:
    """Start a process of `MP_CONTEXT`, without counting the wait for its fork server against the test's time limit.

    The first start waits until the server has imported torch, which takes minutes on a busy machine with a cold disk.
    """
    remaining, _ = signal.getitimer(signal.ITIMER_REAL)  # This is the timer of pytest-timeout.
    if remaining:
        signal.setitimer(signal.ITIMER_REAL, remaining + IMPORT_SECONDS)
    try:
        process.start()
    finally:
        signal.setitimer(signal.ITIMER_REAL, remaining)


@dataclass
class RankMessages:
    """The messages that the ranks of a group have sent."""

    messages: list[tuple[int, RankEvent, Any]] = field(default_factory=list)

    def of(self, kind: type, rank: int | None = None) -> list[Any]:
        """Return the message bodies of one type, in order."""
        return [body for r, _, body in self.messages if isinstance(body, kind) and rank in (None, r)]

    @property
    def checkpoints(self) -> list[Checkpoint]:
        return self.of(Checkpoint)

    @property
    def restores(self) -> list[Restore]:
        return self.of(Restore)

    @property
    def progress(self) -> Progress:
        return self.of(Progress)[-1]

    @property
    def training_metrics(self) -> dict[int, Mapping[str, float]]:
        """The loss and the other training metrics of each step, as they were last reported for the history."""
        return {body.step: body.values for body in self.of(LoggedMetrics) if body.values and not body.is_evaluation}

    def failure(self, rank: int) -> Failure:
        (failure,) = self.of(Failure, rank)
        return failure

    def all_failed_with(self, words: str) -> bool:
        """Return whether every failure other than a network failure contains `words`.

        If all ranks make the same mistake, the first may exit before the others reach it, which then see a network
        failure.
        """
        primary = [failure for failure in self.of(Failure) if failure.failure_class != FailureClass.NETWORK]
        return bool(primary) and all(words in failure.message for failure in primary)


class Ranks:
    """The ranks of a job, with the test in the role of their agent. They are killed when the context exits."""

    def __init__(
        self,
        logs: Path,
        run: RunConfig,
        world: int,
        *,
        job_dir: Path | None = None,
        incarnation: int = 1,
        uid: str = "uid-1",
        supervised: bool = False,
        snapshot_steps: int | EllipsisType | None = ...,
        env: dict[str, str] | None = None,
        network: FaultyNetwork | None = None,
        rank_env: dict[int, dict[str, str]] | None = None,
    ):
        """Start the ranks.

        With `supervised`, each is alone in a pod whose memory outlives it, and `restart` recovers from there. If
        `env` has LOCAL_WORLD_SIZE, a pod has that many ranks, and `kill` takes only the victim's part of its memory.
        With `network`, each runs in its own namespace of that network instead of on loopback.
        Supervised ranks require `snapshot_steps`, the steps between snapshots. None is the product's default, which
        depends on timing. `rank_env` has further variables for the first start of some ranks.
        """
        if snapshot_steps is not ...:
            assert run.snapshot_every_steps in (None, snapshot_steps), "`run` has another interval than snapshot_steps"
            run = replace(run, snapshot_every_steps=snapshot_steps)
        elif supervised:
            raise TypeError("supervised ranks require snapshot_steps")
        self.reports, self.world = RankMessages(), world
        self._events: queue.Queue[tuple[int, Any]] = queue.Queue()
        self._logs, self._closed, self._supervised = logs, 0, supervised
        self._started = 0
        self._memory: defaultdict[int, SnapshotMemory] = defaultdict(SnapshotMemory)
        env = {
            "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(allocate_port()),
            contract.RUN: json.dumps(asdict(run)), contract.INCARNATION: str(incarnation),
            "DISTTRAIN_JOB": "mnist", "DISTTRAIN_JOB_UID": uid, **(env or {}),
        }  # fmt: skip
        self._step_rows = None
        if job_dir is not None:
            self._step_rows = StepRowWriter(job_dir)
            env |= {contract.JOB_DIR: str(job_dir), **self._step_rows.environment}
        self._env, self._network = env, network
        self.processes = [
            self._start(rank, self._environment(rank, rank, leader=0) | (rank_env or {}).get(rank, {}))
            for rank in range(world)
        ]

    def __enter__(self) -> Ranks:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.kill()
            process.join()
        for memory in self._memory.values():
            memory.clear()
        if (step_rows := self._step_rows) is not None:
            self._step_rows = None
            step_rows.drain(DEADLINE)
            step_rows.close()

    def wait_for(self, predicate: Callable[[int, Any], bool]) -> Any:
        """Return the next message for which `predicate` is true."""
        deadline = time.monotonic() + DEADLINE
        while True:
            rank, body = self._next(deadline)
            if body is not None and predicate(rank, body):
                return body

    def wait_for_failure(self, *ranks: int) -> None:
        """Wait until these ranks have reported a failure, in any incarnation."""
        while not all(self.reports.of(Failure, rank) for rank in ranks):
            self.wait_for(lambda _, body: isinstance(body, Failure))

    @property
    def snapshot_bytes(self) -> int:
        """The memory that the snapshots of all pods use."""
        return sum(memory.allocated_bytes for memory in self._memory.values())

    def store_snapshot(self, number: int, job_dir: Path) -> bool:
        """Store the parts of a pod, as its agent does when it exits."""
        identity = from_env(self._environment(number, number, leader=0)).identity
        store = SnapshotStore(job_dir, identity.job, FenceHolder(identity.job_uid, identity.incarnation))
        return store.store(self._memory[number].files)

    def request_stop(self) -> None:
        """Send SIGTERM to all ranks, as the agents do before a planned restart."""
        for number in range(len(self.processes)):
            self.kill(number, signal.SIGTERM)

    def kill(self, rank: int, number: int = signal.SIGKILL) -> None:
        """Send a signal to one rank. SIGKILL also takes the memory of its pod, and waits for the exit."""
        pid = self.processes[rank].pid
        assert pid is not None
        if self.processes[rank].is_alive():
            os.kill(pid, number)
        if number == signal.SIGKILL:
            self.processes[rank].join()
            self._memory[rank].clear()

    def restart(self, incarnation: int, world: int | None = None, members: Sequence[int] = ()) -> None:
        """Start a new incarnation as the agents would: end the ranks, keep their memory, and start them again.

        If `members` is given, only those pods take part, in rank order.
        """
        self._env |= {contract.INCARNATION: str(incarnation), "MASTER_PORT": str(allocate_port())}
        self.world = world or len(members) or self.world
        numbers = members or range(self.world)
        ending = [process for number, process in enumerate(self.processes) if not members or number in members]
        for process in ending:
            process.kill()
        for process in ending:
            process.join()
        for rank, number in enumerate(numbers):
            environment = self._environment(rank, number, leader=numbers[0])
            self.processes[number : number + 1] = [self._start(number, environment)]

    def _environment(self, rank: int, number: int, leader: int) -> dict[str, str]:
        """Return the environment of process `number` as `rank`."""
        network_env = self._network.environment(number, leader) if self._network is not None else {}
        pod = {}
        if self._supervised:
            size = int(self._env.get("LOCAL_WORLD_SIZE", "1"))
            first = number - number % size
            files = os.pathsep.join(self._memory[member].get_paths(1) for member in range(first, first + size))
            pod = {"LOCAL_RANK": str(number % size), "LOCAL_WORLD_SIZE": str(size), contract.SHARD_FILES: files}
        return self._env | rank_variables(rank, self.world) | pod | network_env

    def wait_for_exit(self, timeout: float = DEADLINE) -> list[int | None]:
        """Wait for all processes and return their exit codes, which are negative for a signal."""
        deadline = time.monotonic() + timeout
        while self._closed < self._started:
            self._next(deadline)
        for process in self.processes:
            process.join(max(0.1, deadline - time.monotonic()))
        self.exit_codes = [process.exitcode for process in self.processes]
        return self.exit_codes

    def output(self, rank: int = 0) -> str:
        """Return a rank's log."""
        return (self._logs / f"rank-{rank}.log").read_text()

    def _next(self, deadline: float) -> tuple[int, Any]:
        try:
            rank, item = self._events.get(timeout=max(0.01, deadline - time.monotonic()))
        except queue.Empty:
            raise AssertionError(f"the ranks have timed out\n{self.stacks()}") from None
        if item is None:
            self._closed += 1
            return rank, None
        event, body = item
        self.reports.messages.append((rank, event, body))
        return rank, body

    def stacks(self) -> str:
        """Return all logs, with the current stacks of the living ranks appended."""
        for process in self.processes:
            if process.is_alive():
                os.kill(process.pid, signal.SIGUSR2)
        time.sleep(1)
        return "\n".join(f"--- rank {r}\n{self.output(r)}" for r in range(self.world))

    def _start(self, rank: int, env: dict[str, str]) -> Any:
        reader, writer = MP_CONTEXT.Pipe(duplex=self._supervised)
        self._logs.mkdir(parents=True, exist_ok=True)
        process = MP_CONTEXT.Process(target=rank_main, args=(env, writer, str(self._logs / f"rank-{rank}.log")))
        start_process(process)
        self._started += 1
        writer.close()
        threading.Thread(target=self._listen, args=(rank, reader), daemon=True).start()
        return process

    def _listen(self, rank: int, reader: Connection) -> None:
        with os.fdopen(os.dup(reader.fileno()), "rb") as lines:
            for line in lines:
                self._events.put((rank, decode_rank_message(line)))
        self._events.put((rank, None))


def rank_main(env: dict[str, str], writer: Connection, log: str) -> None:
    """Set up the forked process as the agent would, and run the worker."""
    fd = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(fd, 1)
    os.dup2(fd, 2)
    sys.stdout, sys.stderr = (
        os.fdopen(1, "w", buffering=1, closefd=False),
        os.fdopen(2, "w", buffering=1, closefd=False),
    )
    faulthandler.enable()  # Dump the stack after a fatal signal.
    faulthandler.register(signal.SIGUSR2)  # `Ranks.stacks` sends this signal.
    if faulty_network.NAMESPACE in env:
        enter_network(env[faulty_network.NAMESPACE])
    if USER in env:
        os.setgroups([])
        os.setresuid(*[int(env[USER])] * 3)
    os.environ.update(env | {contract.REPORT_FD: str(writer.fileno())})
    from disttrain_runtime.worker import leave, main

    leave(main([], os.environ))


def rank_variables(rank: int, world: int) -> dict[str, str]:
    """Return the rank variables for a group in a single pod."""
    return {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(world)}


class StepGate:
    """Pauses a rank at one step until the test opens the gate.

    After a restart, the rank counts its steps from 0, and can therefore reach the same gate again.
    """

    def __init__(self, folder: Path, step: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.path = folder / f"gate-{step}"
        if not self.path.exists():
            os.mkfifo(self.path)

    def wait_for_rank(self) -> None:
        """Wait until the rank has reached the gate."""
        deadline = time.monotonic() + DEADLINE
        while True:
            try:
                # This succeeds only while there is a reader.
                self._fd = os.open(self.path, os.O_WRONLY | os.O_NONBLOCK)
                return
            except OSError:
                assert time.monotonic() < deadline, "the rank never reached the gate"
                threading.Event().wait(0.005)

    def open(self) -> None:
        """Let the rank continue."""
        os.close(self._fd)

    def remove(self) -> None:
        """Let every rank pass that reaches the gate from now on."""
        self.path.with_suffix(".removed").touch()
        self.path.with_suffix(".removed").replace(self.path)

    def __enter__(self) -> None:
        """Wait for the rank, and keep it paused until the block ends."""
        self.wait_for_rank()

    def __exit__(self, *_: object) -> None:
        self.open()


def wait_for_checkpoint(job_dir: Path, step: int) -> None:
    """Wait until the checkpoint exists and rank zero has released the fence."""
    deadline = time.monotonic() + DEADLINE
    while not (job_dir / CHECKPOINTS / f"step-{step:08d}" / MANIFEST).exists():
        assert time.monotonic() < deadline
        time.sleep(0.005)
    with (job_dir / LOCK).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)


def checkpoint_digests(job_dir: Path, step: int) -> dict[str, str]:
    """Return a digest per file of a checkpoint, or per tensor if it is sharded, because shard layouts may differ."""
    result = checkpoint_files(job_dir, step)
    if not any(name.startswith(SHARD_KEY_PREFIX) for name in result):
        return result
    from disttrain_runtime.serialization.structure import flatten_state
    from disttrain_runtime.task.checkpoint.restore import assemble

    folder = job_dir / CHECKPOINTS / f"step-{step:08d}"
    _, tensors = flatten_state(assemble((name, (folder / name).read_bytes()) for name in result))
    return {
        f"{key}:{name}": hashlib.sha256(tensor.contiguous().numpy().tobytes()).hexdigest()
        for key, named in tensors.items()
        for name, tensor in named.items()
    }


def checkpoint_files(job_dir: Path, step: int) -> dict[str, str]:
    """Return the digest of each file of a checkpoint, other than the records of its ranks."""
    manifest = json.loads((job_dir / "checkpoints" / f"step-{step:08d}" / "manifest.json").read_text())
    return {file["name"]: file["sha256"] for file in manifest["files"] if not file["name"].startswith(RECORD_PREFIX)}
