"""The heartbeat: a page of shared memory in which a rank records its step and phase, and which its agent reads.

The training thread writes the page itself, because a separate thread would keep beating while training hangs. The agent
creates the page as an in-memory file (`HeartbeatPage`), and the rank opens it by path (`Heartbeat`). The file contains,
in this order:

- the current step and phase, and the durations of recent steps, for hang detection;
- a liveness lock, which the rank holds until it dies;
- a semaphore with which the agent asks for the pending collective, and the answer;
- a request of `disttrain stacks`, which the same semaphore announces;
- the time at which the agent of a terminating pod kills the rank;
- the peak of the rank's anonymous memory, which the agent samples;
- the classes of finding on which the operator acts;
- after the page, the stack that the rank dumps when it receives `STACK_SIGNAL`.

The liveness lock is a robust mutex; see pthread_mutexattr_setrobust(3) and futex(2). A parent receives SIGCHLD only
after the kernel has freed the child's memory, which takes 15 to 40 ms with torch loaded, over 100 ms with a large
model, and seconds with a GPU. Robust mutexes are released before that (`exit_mm_release` in the kernel's `do_exit`), so
the agent learns of the death within a fraction of a millisecond.

The agent imports this module, so it must not import torch.
"""

from __future__ import annotations

import ctypes
import errno
import faulthandler
import mmap
import os
import signal
import struct
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from threading import Thread, current_thread, get_ident, main_thread

from disttrain_contract.compat import IntEnum
from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import PendingCollective, Phase
from disttrain_runtime.rank.profile import start_profile
from disttrain_runtime.system import syscalls
from disttrain_runtime.torch_compat.flight_recorder import list_pending_collectives
from disttrain_runtime.torch_compat.lazy import find_compiler_callbacks

PAGE = 8192
RING_SIZE = 500
"""The number of recent step durations that are stored."""
_POSITION = struct.Struct("=qqd")
"""The number of completed steps, the phase, and the time at which the phase began."""
_pack_position = _POSITION.pack_into
_LOADING = Phase.LOADING
_COUNTERS = struct.Struct("=qq")
"""The number of timed steps, and the PID of the process that dumps its stack on `STACK_SIGNAL`, or 0."""
_DURATION = struct.Struct("=d")
_RING_OFFSET = _POSITION.size + _COUNTERS.size
_LOCK_OFFSET = _RING_OFFSET + RING_SIZE * _DURATION.size
_MUTEX_BYTES = 48
"""The size of a `pthread_mutex_t` is 40 bytes on x86 and 48 on ARM."""
_OBSERVED_OFFSET = _LOCK_OFFSET + _MUTEX_BYTES
_ACTIVITY_OFFSET = _OBSERVED_OFFSET + 1
_ACTIVITY = struct.Struct("=?I")
"""See `HeartbeatRecord.in_collective` and `HeartbeatRecord.moves`."""
_FINISHED_OFFSET = _ACTIVITY_OFFSET + _ACTIVITY.size
_EXIT_STATE_OFFSET = _FINISHED_OFFSET + 1
_REQUEST_OFFSET = 4096
_SEMAPHORE_BYTES = 32
_ANSWER_OFFSET = _REQUEST_OFFSET + _SEMAPHORE_BYTES
_ANSWER = struct.Struct("=96s8sqq?d")
"""The first five fields of the `PendingCollective`, and the start time of the phase in which it was read."""
_IS_ASKED_OFFSET = _ANSWER_OFFSET + _ANSWER.size
_NEW_GROUP_OFFSET = _IS_ASKED_OFFSET + 1
_DEADLINE_OFFSET = _NEW_GROUP_OFFSET + 1
_PEAK_OFFSET = _DEADLINE_OFFSET + _DURATION.size
_SIZE = struct.Struct("=q")
_TRAINED_OFFSET = _PEAK_OFFSET + _SIZE.size
_INJECTED_OFFSET = _TRAINED_OFFSET + 1
_AT_STORE_OFFSET = _INJECTED_OFFSET + 1
_STACK_REQUEST_OFFSET = _AT_STORE_OFFSET + 1
_STACK_REQUEST = struct.Struct("=64pd")
"""The address to which the rank sends its stacks, or nothing, and the seconds for which it samples them."""
_HARMLESS_OFFSET = PAGE - 3
_FINDING_OFFSETS = {FailureClass.NON_FINITE: PAGE - 2, FailureClass.DIVERGENCE: PAGE - 1}
"""Each byte is set if the operator acts on that class, so a rank without an operator tolerates both."""
_MAX_ENDED_CALLS = 127
_PTHREAD_PROCESS_SHARED = _PTHREAD_MUTEX_ROBUST = 1
_libc = ctypes.CDLL(None)

MAX_STACK_BYTES = 256 * 1024
"""The most that is read of a stack dump, which is enough for hundreds of threads."""
STACK_SIGNAL = signal.SIGRTMIN + 9
"""A real-time signal, because scripts use SIGUSR1 and SIGUSR2 for their own purposes, such as to save and exit."""
LAST_STACK_SIGNAL = signal.SIGRTMIN + 10
"""Makes the rank dump its stack and then die of the signal's default action."""

_STEP_PHASES = {Phase.COORDINATING, Phase.LOADING, Phase.SYNCHRONIZING, Phase.FORWARD, Phase.BACKWARD, Phase.UPDATING}
_IS_TIMED = {phase: phase in _STEP_PHASES for phase in Phase}
"""Whether each phase is part of every step. Occasional phases have their own time limits."""
STEP_LISTENERS: list[Callable[[int, Heartbeat], None]] = []
"""Called with the number of each completed step, whichever loop has made it."""


class ExitState(IntEnum):
    """How a training process has ended."""

    UNKNOWN = 0
    RUNNING = 1
    """Recorded only below a shell. It remains if a signal kills the process."""
    FAILED = 2
    """Recorded only below a shell."""
    ENDED = 3
    """The program has returned or called `sys.exit`. The interpreter may still be shutting down."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatRecord:
    """The content of a heartbeat page at one moment."""

    step: int
    phase: Phase
    since: float
    """When the phase began, on CLOCK_MONOTONIC, which all processes of a machine share."""
    timed: int = 0
    """The number of steps that have been timed."""
    durations: tuple[float, ...] = field(default=(), compare=False)
    """The durations of the most recent timed steps in seconds, in no particular order."""
    is_observed: bool = field(default=False, compare=False)
    """Whether the rank is an unchanged script, whose phases say little."""
    in_collective: bool = field(default=False, compare=False)
    """Whether the stack of an observed rank last showed a wait for other ranks."""
    moves: int = field(default=0, compare=False)
    """A counter that rises while an observed rank works without taking steps, as in an evaluation or a transfer."""
    exit_state: int = field(default=ExitState.UNKNOWN, compare=False)
    is_new_group: bool = field(default=False, compare=False)
    """Whether the second step in the current group has yet to begin."""
    has_finished_training: bool = field(default=False, compare=False)
    """Whether a training call has completed, and no step has begun since."""
    has_injected_hang: bool = field(default=False, compare=False)
    """Whether `disttrain verify` has made the group hang, so that a short limit applies."""
    is_at_store: bool = field(default=False, compare=False)
    """Whether the rank is in the first part of a rendezvous, which uses only the TCP store."""
    is_recorder_read: bool = field(default=False, compare=False)
    """Whether the rank has answered `HeartbeatPage.request_collective` in this phase."""
    collective: PendingCollective | None = field(default=None, compare=False)
    """The latest such answer, or None if no collective was pending."""


class Heartbeat:
    """The rank's side of the page. `enter` takes half a microsecond, and a step calls it six times.

    Args:
        page: The memory to write to. The default is a private buffer that is never read.
        clock: Returns the time in seconds.
        armed: Whether this process dumps its stack on `STACK_SIGNAL`.
    """

    def __init__(
        self,
        page: mmap.mmap | bytearray | None = None,
        clock: Callable[[], float] = time.monotonic,
        *,
        armed: bool = False,
    ) -> None:
        self._page = page if page is not None else bytearray(PAGE)
        self._clock = clock
        self._pid = os.getpid() if armed else 0
        self._timed = 0
        self.begin()

    @classmethod
    def from_env(cls, env: Mapping[str, str]) -> Heartbeat:
        """Attach to the agent's page, or to a private buffer if there is no agent."""
        page = _attach_page(env)
        if page is None:
            return cls()
        heartbeat = cls(page, armed=True)
        with suppress(RuntimeError):  # No more threads can be started.
            Thread(target=heartbeat._answer_requests, args=(get_ident(),), name="flight-recorder", daemon=True).start()
        return heartbeat

    def _answer_requests(self, training_thread: int) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        semaphore = _get_semaphore(self._page)
        while _libc.sem_wait(semaphore) == 0:
            address, seconds = _STACK_REQUEST.unpack_from(self._page, _STACK_REQUEST_OFFSET)
            if address:
                self._page[_STACK_REQUEST_OFFSET] = 0
                start_profile(address.decode(), seconds, training_thread)
                continue
            since = self._since
            if (pending := list_pending_collectives(self._began_ns)) is not None:
                first = pending[0] if pending else PendingCollective(operation="", number=0)
                fields = first.operation.encode(), first.group.encode(), first.number, first.numel, first.is_p2p
                _ANSWER.pack_into(self._page, _ANSWER_OFFSET, *fields, since)
            self._page[_IS_ASKED_OFFSET] = False

    @property
    def phase(self) -> Phase:
        """The current phase."""
        return self._phase

    @property
    def at(self) -> tuple[int, Phase, float]:
        """The step, the phase and its start time. The value changes whenever the rank makes progress."""
        return self.step, self._phase, self._since

    @property
    def ended_calls(self) -> int:
        """The number of `mark_ended_call` calls on this page, which starts again at 1 after 127."""
        return self._page[_FINISHED_OFFSET]

    def read_seconds_left(self) -> float | None:
        """Return the time until this rank is killed, or None unless its pod is terminating."""
        deadline: float = _DURATION.unpack_from(self._page, _DEADLINE_OFFSET)[0]
        return max(0.0, deadline - self._clock()) if deadline else None

    def is_tolerated(self, failure_class: FailureClass, *, may_be_harmless: bool = False) -> bool:
        """Return whether the rank continues with a `Finding` of this class."""
        return not self._page[_FINDING_OFFSETS[failure_class]] or bool(may_be_harmless and self._page[_HARMLESS_OFFSET])

    def read_anonymous_peak(self) -> int:
        """Return `HeartbeatPage.anonymous_peak` in bytes, or 0 without an agent."""
        return int(_SIZE.unpack_from(self._page, _PEAK_OFFSET)[0])

    def mark_ended_call(self) -> None:
        """Record that a framework's `train()` or `fit()` has returned or raised."""
        self._page[_FINISHED_OFFSET] = self.ended_calls % _MAX_ENDED_CALLS + 1

    def mark_finished_training(self) -> None:
        """Set `HeartbeatRecord.has_finished_training`."""
        self._page[_TRAINED_OFFSET] = True

    def mark_injected_hang(self) -> None:
        """Set `HeartbeatRecord.has_injected_hang`. Any thread may call this."""
        self._page[_INJECTED_OFFSET] = True

    def begin(self) -> None:
        """Reset the step and the phase for a new process group. The recorded durations are preserved.

        The group's first step is not timed, because it compiles, allocates memory and opens connections.
        """
        self.step = 0
        self.is_step_held = False
        """Whether `enter` leaves the step as it is."""
        self._phase = Phase.STARTING
        self._since = self._clock()
        self._steps_begun = 0
        self._step_seconds = 0.0
        self._began_ns = time.time_ns()
        self._page[_NEW_GROUP_OFFSET] = True
        _COUNTERS.pack_into(self._page, _POSITION.size, self._timed, self._pid)
        _POSITION.pack_into(self._page, 0, 0, Phase.STARTING, self._since)

    def enter(self, phase: Phase, step: int | None = None) -> None:
        """Record the start of a phase and, if given, the number of completed steps. LOADING starts a new step."""
        now = self._clock()
        if _IS_TIMED[self._phase]:
            self._step_seconds += now - self._since
        if step is not None and not self.is_step_held:
            self.step = step
        if phase is _LOADING:
            self._next_step()
        self._phase = phase
        self._since = now
        _pack_position(self._page, 0, self.step, phase, now)

    def announce_step(self, step: int) -> None:
        """Tell `STEP_LISTENERS` that a step has updated the weights, before the ranks save or stop."""
        for listener in STEP_LISTENERS:
            listener(step, self)

    def set_observed(self, is_observed: bool) -> None:
        """Record whether the rank is an unchanged script, whose phases say little."""
        self._page[_OBSERVED_OFFSET] = is_observed

    def set_at_store(self, is_at_store: bool) -> None:
        """Set `HeartbeatRecord.is_at_store`."""
        self._page[_AT_STORE_OFFSET] = is_at_store

    def set_exit_state(self, state: ExitState) -> None:
        """Record whether this process is running or how it ends, for a shell that hides its exit code."""
        self._page[_EXIT_STATE_OFFSET] = state

    def record_activity(self, moves: int, *, in_collective: bool) -> None:
        """Record the activity that the stack of an observed rank shows. Any thread may call this."""
        _ACTIVITY.pack_into(self._page, _ACTIVITY_OFFSET, in_collective, moves)

    def _next_step(self) -> None:
        """Record the duration of the previous step, unless it was the first of its group."""
        if self._steps_begun > 1:
            _DURATION.pack_into(self._page, _RING_OFFSET + self._timed % RING_SIZE * _DURATION.size, self._step_seconds)
            self._timed += 1
            _COUNTERS.pack_into(self._page, _POSITION.size, self._timed, self._pid)
        elif self._steps_begun:
            self._page[_NEW_GROUP_OFFSET] = False
        self._steps_begun += 1
        self._page[_TRAINED_OFFSET] = False
        self._step_seconds = 0.0


class HeartbeatPage:
    """The agent's side of the page. It is created before the rank starts and closed after the rank is reaped."""

    def __init__(self) -> None:
        self._last: HeartbeatRecord | None = None
        self._cleared_bytes = 0
        self.anonymous_peak = self._anonymous_bytes = 0
        self._fd = syscalls.memfd_create("rank")
        try:
            os.ftruncate(self._fd, PAGE)
            self._page = mmap.mmap(self._fd, PAGE)
            _init_liveness_lock(self._page)
            _libc.sem_init(_get_semaphore(self._page), _PTHREAD_PROCESS_SHARED, 0)
        except OSError:
            os.close(self._fd)
            raise

    @property
    def path(self) -> str:
        """The path at which the rank, which runs as the same user in the same pod, opens the page at startup."""
        return f"/proc/{os.getpid()}/fd/{self._fd}"

    @property
    def can_dump_stack(self) -> bool:
        """Whether the rank dumps its stack on `STACK_SIGNAL`."""
        return self.pid is not None

    @property
    def pid(self) -> int | None:
        """The process that last attached to the page. It may be a descendant of the one that the agent started."""
        return None if self._page.closed else _COUNTERS.unpack_from(self._page, _POSITION.size)[1] or None

    def read(self) -> HeartbeatRecord | None:
        """Return the latest heartbeat, even after `close`. It is None for a script, or while the rank is importing."""
        return self._last if self._page.closed else read_heartbeat(self._page)

    def watch_for_exit(self, on_exit: Callable[[], None]) -> None:
        """Call `on_exit` on a new thread as soon as the rank starts to exit.

        The rank must have written a heartbeat, because it does not hold the liveness lock before that.
        """
        page = mmap.mmap(self._fd, PAGE)  # A separate mapping, which stays valid after `close`.

        def wait() -> None:
            lock = _get_liveness_lock(page)
            if _libc.pthread_mutex_lock(lock) == errno.EOWNERDEAD:
                on_exit()
            _libc.pthread_mutex_unlock(lock)

        Thread(target=wait, name="liveness-lock", daemon=True).start()

    def set_deadline(self, at: float) -> None:
        """Tell the rank when it will be killed because its pod terminates, on CLOCK_MONOTONIC."""
        if not self._page.closed:
            _DURATION.pack_into(self._page, _DEADLINE_OFFSET, at)

    def set_tolerated(self, tolerated: Collection[FailureClass], *, tolerates_harmless: bool = False) -> None:
        """Tell the rank that the operator acts on each `Finding` of another class."""
        if not self._page.closed:
            self._page[_HARMLESS_OFFSET] = tolerates_harmless
            for failure_class, offset in _FINDING_OFFSETS.items():
                self._page[offset] = failure_class not in tolerated

    def record_anonymous_bytes(self, size: int) -> None:
        """Update `anonymous_peak` with a sample. Memory that grows may go on doing so until just before the next."""
        self.anonymous_peak = max(self.anonymous_peak, size, 2 * size - (self._anonymous_bytes or size))
        self._anonymous_bytes = size
        if not self._page.closed:
            _SIZE.pack_into(self._page, _PEAK_OFFSET, self.anonymous_peak)

    def request_collective(self) -> None:
        """Ask the rank to set `HeartbeatRecord.collective`."""
        if not self._page.closed:
            self._page[_IS_ASKED_OFFSET] = True
            _libc.sem_post(_get_semaphore(self._page))

    @property
    def is_answer_pending(self) -> bool:
        """Whether the rank may still answer `request_collective`."""
        return not self._page.closed and self.read() is not None and bool(self._page[_IS_ASKED_OFFSET])

    def read_stacks(self) -> str:
        """Return the stacks that the rank has dumped since `clear_stacks`, or "" after `close`."""
        return "" if self._page.closed else os.pread(self._fd, MAX_STACK_BYTES, PAGE).decode(errors="replace")

    @property
    def dumped_bytes(self) -> int:
        """The total size of all stack dumps so far."""
        return self._cleared_bytes + (0 if self._page.closed else os.fstat(self._fd).st_size - PAGE)

    def clear_stacks(self) -> None:
        """Discard the previous stack dump."""
        self._cleared_bytes = self.dumped_bytes
        os.ftruncate(self._fd, PAGE)

    def close(self) -> None:
        """Release the page and remember its last heartbeat."""
        self._last = self.read()
        self._page.close()
        os.close(self._fd)


class AttachedPage(HeartbeatPage):
    """An agent's page, opened by another process of the pod. It discards no dump, which the agent may be reading.

    Raises:
        OSError: The agent has closed the page.
    """

    def __init__(self, path: str) -> None:
        self._last = None
        self._cleared_bytes = 0
        self._fd = os.open(path, os.O_RDWR)
        self._page = mmap.mmap(self._fd, PAGE)
        self._dump_start = PAGE

    def request_stacks(self, address: str, seconds: float) -> None:
        """Ask a rank that writes heartbeats to call `start_profile`."""
        _STACK_REQUEST.pack_into(self._page, _STACK_REQUEST_OFFSET, address.encode(), seconds)
        _libc.sem_post(_get_semaphore(self._page))

    def clear_stacks(self) -> None:  # type: ignore[explicit-override]  # Scripts would import typing_extensions.
        self._dump_start = os.fstat(self._fd).st_size

    def read_stacks(self) -> str:  # type: ignore[explicit-override]
        return os.pread(self._fd, MAX_STACK_BYTES, self._dump_start).decode(errors="replace")


def read_heartbeat(page: mmap.mmap | bytearray) -> HeartbeatRecord | None:
    """Parse a page. Return None if it was never written or its content is invalid."""
    step, phase, since = _POSITION.unpack_from(page, 0)
    timed, _ = _COUNTERS.unpack_from(page, _POSITION.size)
    if since <= 0 or timed < 0 or phase not in set(Phase):
        return None
    durations = struct.unpack_from(f"={min(timed, RING_SIZE)}d", page, _RING_OFFSET)
    in_collective, moves = _ACTIVITY.unpack_from(page, _ACTIVITY_OFFSET)
    operation, group, number, numel, is_p2p, answered_since = _ANSWER.unpack_from(page, _ANSWER_OFFSET)
    collective = None
    if answered_since == since and operation[0]:
        operation, group = (text.rstrip(b"\0").decode(errors="replace") for text in (operation, group))
        collective = PendingCollective(operation=operation, group=group, number=number, numel=numel, is_p2p=is_p2p)
    return HeartbeatRecord(
        step=step,
        phase=Phase(phase),
        since=since,
        timed=timed,
        durations=durations,
        is_observed=bool(page[_OBSERVED_OFFSET]),
        in_collective=in_collective,
        moves=moves,
        exit_state=page[_EXIT_STATE_OFFSET],
        is_new_group=bool(page[_NEW_GROUP_OFFSET]),
        has_finished_training=bool(page[_TRAINED_OFFSET]),
        has_injected_hang=bool(page[_INJECTED_OFFSET]),
        is_at_store=bool(page[_AT_STORE_OFFSET]),
        is_recorder_read=answered_since == since,
        collective=collective,
    )


def enable_stack_dumps(env: Mapping[str, str]) -> None:
    """Let the agent request the stack of a process that writes no heartbeat, such as a user's script."""
    if (page := _attach_page(env)) is not None:
        _COUNTERS.pack_into(page, _POSITION.size, 0, os.getpid())


def _attach_page(env: Mapping[str, str]) -> mmap.mmap | None:
    """Map the agent's page, take the liveness lock and install the stack dump handlers."""
    path = env.get(HEARTBEAT_FILE)
    if path is None:
        return None
    try:
        fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
        page = mmap.mmap(fd, PAGE)
    except (OSError, ValueError):  # Training works without a heartbeat.
        return None
    # Never unmap the page: the kernel looks for the lock there when the process exits.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(page))
    # Do not block. If the lock is taken, this process is a child of the rank and is not being watched.
    if current_thread() is main_thread():  # The lock is also released when the thread that holds it ends.
        _libc.pthread_mutex_trylock(_get_liveness_lock(page))
    # faulthandler works even while another thread holds the GIL. It dumps only the main thread, because reading the
    # stacks of running threads can crash a healthy process (python/cpython#116008).
    faulthandler.register(STACK_SIGNAL, file=fd, all_threads=False)
    faulthandler.register(LAST_STACK_SIGNAL, file=fd, all_threads=False, chain=True)
    return page


def _init_liveness_lock(page: mmap.mmap) -> None:
    attributes = ctypes.create_string_buffer(_MUTEX_BYTES)
    _libc.pthread_mutexattr_init(attributes)
    _libc.pthread_mutexattr_setpshared(attributes, _PTHREAD_PROCESS_SHARED)
    _libc.pthread_mutexattr_setrobust(attributes, _PTHREAD_MUTEX_ROBUST)
    _libc.pthread_mutex_init(_get_liveness_lock(page), attributes)


def _get_liveness_lock(page: mmap.mmap) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * _MUTEX_BYTES).from_buffer(page, _LOCK_OFFSET)


def _get_semaphore(page: mmap.mmap | bytearray) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * _SEMAPHORE_BYTES).from_buffer(page, _REQUEST_OFFSET)


def track_compilation(heartbeat: Heartbeat) -> None:
    """Put the rank in the STARTING phase while torch.compile runs, so that compilation is not taken for a hang.

    torch recompiles for each new shape, such as the shape of an epoch's last batch, which can take minutes.
    """
    compiler = find_compiler_callbacks()
    if compiler is None:
        return
    previous_phases: list[Phase] = []

    def begin(_: object) -> None:
        previous_phases.append(heartbeat.phase)
        heartbeat.enter(Phase.STARTING)

    def end(_: object) -> None:
        heartbeat.enter(previous_phases.pop() if previous_phases else Phase.FORWARD)

    compiler.callback_handler.register_start_callback(begin)
    compiler.callback_handler.register_end_callback(end)
