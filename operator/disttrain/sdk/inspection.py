"""Reads the stacks of a job's ranks, and talks to their debuggers, by running a program in each worker."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from math import ceil
from multiprocessing.pool import ThreadPool
from typing import Protocol

from disttrain.sdk import errors, paths
from disttrain.sdk.job import Worker
from disttrain.sdk.transport import Transport
from disttrain_contract import names
from disttrain_contract.decode import build, parse_object
from disttrain_contract.inspection import (
    MAX_PROFILE_SECONDS,
    MODULE,
    Debugger,
    DebuggerOutput,
    Frame,
    RankStacks,
    WorkerInspection,
)
from disttrain_contract.paths import BUNDLE_PYTHON
from disttrain_runtime.system.user_code import is_runtime_file, is_user_file

TIMEOUT_SECONDS = 20.0
"""The time for a worker's answer, besides that for sampling."""
COMMAND_SECONDS = 24 * 3600.0
"""A command of a debugger may train for any time before the next prompt."""
_MAX_CONNECTIONS = 64


@dataclass(frozen=True, slots=True)
class StackGroup:
    """A stack that is equal on some ranks.

    Attributes:
        ranks: These ranks, in ascending order.
        frames: The `file`, `line` and `function` of each frame, with the innermost last. A profile keeps only the
            innermost frame, and before it the innermost one of the program's own code.
        share: The fraction of all ranks that were there, or in a profile the fraction of their time.
    """

    ranks: tuple[int, ...]
    frames: tuple[Frame, ...]
    share: float


@dataclass(frozen=True, slots=True)
class JobStacks:
    """The result of `Client.get_job_stacks`.

    Attributes:
        groups: The rarest stack first, because it is most likely the cause of a hang. In a profile, the most frequent
            one is first.
        problems: Why a stack is missing, by the name of a pod or as `rank N`.
    """

    groups: Sequence[StackGroup]
    problems: Mapping[str, str]


class Pipe(Protocol):
    """A connection to a debugger. Its methods raise `Unreachable` once it has ended."""

    def write(self, data: bytes) -> None: ...
    def read(self, seconds: float) -> bytes: ...
    def close(self) -> None: ...


class WorkerAccess(Protocol):
    """Runs the program of `disttrain_contract.inspection` for the workers of one job."""

    def list_workers(self) -> Sequence[Worker]:
        """Return the job's pods."""

    def run(self, worker: Worker, arguments: Sequence[str], seconds: float) -> str:
        """Return the line that the program prints within `seconds`, or "" if it has failed."""

    def connect(self, worker: Worker, address: str) -> Pipe:
        """Connect to a debugger."""


@dataclass(frozen=True, slots=True)
class PodAccess:
    """The `WorkerAccess` of a job on a cluster. It needs the permission for `pods/exec`, and opens no port."""

    transport: Transport
    namespace: str
    list_workers: Callable[[], Sequence[Worker]]

    def run(self, worker: Worker, arguments: Sequence[str], seconds: float) -> str:
        path = paths.execute(self.namespace, worker.name)
        with closing(self.transport.execute(path, _build_command(*arguments), names.CONTAINER)) as execution:
            return execution.line(seconds) or ""

    def connect(self, worker: Worker, address: str) -> Pipe:
        path = paths.execute(self.namespace, worker.name)
        return self.transport.open_pipe(path, _build_command("attach", address), names.CONTAINER)


def _build_command(*arguments: str) -> tuple[str, ...]:
    return str(BUNDLE_PYTHON), "-m", MODULE, *arguments


def _ask_workers(
    access: WorkerAccess, arguments: Sequence[str], seconds: float
) -> tuple[list[tuple[Worker, WorkerInspection]], dict[str, str]]:
    """Return the answers of the running workers, and why the others of them have not answered."""
    workers = [worker for worker in access.list_workers() if "running" in (worker.container.get("state") or {})]
    if not workers:
        raise errors.BadInput("the job has no running worker", hint="`disttrain describe` shows its state")
    results: dict[str, WorkerInspection | Exception] = {}

    def ask(worker: Worker) -> None:
        try:
            if not (line := access.run(worker, arguments, seconds)):
                raise ValueError("the worker has not answered; its runtime may be older than this client")
            results[worker.name] = build(WorkerInspection, parse_object(line))
        except (errors.DisttrainError, OSError, ValueError) as error:
            results[worker.name] = error

    # Unlike an executor, this pool does not keep the program waiting for a node that never answers.
    with ThreadPool(min(len(workers), _MAX_CONNECTIONS)) as pool:
        pool.map_async(ask, workers, chunksize=1).wait(seconds * ceil(len(workers) / _MAX_CONNECTIONS) + 1)
    answers, problems = [], {}
    for worker in workers:
        result = results.get(worker.name, "the worker has not answered in time")
        if isinstance(result, errors.NotAllowed):
            raise result
        if isinstance(result, WorkerInspection):
            answers.append((worker, result))
        else:
            problems[worker.name] = str(result)
    return answers, problems


def read_stacks(access: WorkerAccess, seconds: float = 0.0) -> JobStacks:
    """See `Client.get_job_stacks`."""
    if not 0 <= seconds <= MAX_PROFILE_SECONDS:
        raise errors.BadInput(f"a profile takes from 0 to {MAX_PROFILE_SECONDS:g} seconds, not {seconds:g}")
    answers, problems = _ask_workers(access, ("stacks", str(seconds)), seconds + TIMEOUT_SECONDS)
    ranks = [rank for _, answer in answers for rank in answer.stacks]
    problems |= {f"rank {rank.rank}": rank.problem for rank in ranks if not rank.samples}
    return JobStacks(group_stacks(ranks, is_profile=seconds > 0), problems)


def group_stacks(ranks: Iterable[RankStacks], *, is_profile: bool) -> list[StackGroup]:
    """Add up equal stacks. Each rank has the same weight, however many samples it has taken."""
    members: dict[tuple[Frame, ...], set[int]] = defaultdict(set)
    weights: dict[tuple[Frame, ...], float] = defaultdict(float)
    for rank in ranks:
        counts: Counter[tuple[Frame, ...]] = Counter()
        for sample in rank.samples:
            counts[_remove_wrappers(sample.frames[::-1])] += max(1, sample.count)
        for frames, count in counts.items():
            members[frames].add(rank.rank)
            weights[frames] += count / counts.total()
    total = sum(weights.values())
    groups = [StackGroup(tuple(sorted(members[frames])), frames, weights[frames] / total) for frames in members]
    if is_profile:
        return sorted(groups, key=lambda group: (-group.share, group.ranks))
    return sorted(groups, key=lambda group: (len(group.ranks), group.ranks))


def _remove_wrappers(frames: tuple[Frame, ...]) -> tuple[Frame, ...]:
    """Remove the runtime's frames that lead to the user's code. They differ, for example without a fork server."""
    last = max((index for index, frame in enumerate(frames) if is_user_file(frame.file)), default=0)
    outer = (frame for frame in frames[:last] if not (is_runtime_file(frame.file) or frame.file.startswith("<frozen ")))
    return (*outer, *frames[last:])


def find_debuggers(access: WorkerAccess) -> list[tuple[Worker, Debugger]]:
    """Return the debuggers that wait for commands, ordered by rank.

    Raises:
        Unreachable: None was found, and a worker has not answered.
    """
    answers, problems = _ask_workers(access, ("debuggers",), TIMEOUT_SECONDS)
    found = [(worker, debugger) for worker, answer in answers for debugger in answer.debuggers]
    if problems and not found:
        name, problem = next(iter(problems.items()))
        raise errors.Unreachable(f"cannot look for a debugger in {name}: {problem}")
    return sorted(found, key=lambda entry: entry[1].rank)


def run_debugger(pipe: Pipe, read_command: Callable[[], bytes], show: Callable[[str], None]) -> bool:
    """Pass one command to a debugger at each of its prompts.

    Args:
        pipe: The connection.
        read_command: Returns the next line of input, or nothing at its end.
        show: Gets the debugger's output, which is untrusted text.

    Returns:
        True if the debugger has ended, and False if the input has, so that the debugger still waits.

    Raises:
        Unreachable: The rank has ended, or another client has taken the debugger over.
    """
    received = b""
    while True:
        while b"\n" not in received:
            received += pipe.read(COMMAND_SECONDS)
        line, _, received = received.partition(b"\n")
        try:
            output = build(DebuggerOutput, parse_object(line))
        except ValueError as error:
            raise errors.Unreachable(f"the debugger has sent a message that cannot be read: {error}") from error
        show(output.text)
        if output.is_last:
            return True
        if not (command := read_command()):
            return False
        pipe.write(command.rstrip(b"\r\n") + b"\n")
