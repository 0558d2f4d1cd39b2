"""`Lockstep`: keeps the runtime's collectives from making a rank wait for one that will not come.

The ranks of a script need not make the same number of steps. One may have a shorter shard, or leave its loop early and
wait at a barrier of its own. So each barrier of the runtime and the end of a training call begin with a *gate*, which
is an all-reduce that all ranks pass or none. A rank that waits there for a second asks the others where they are, and a
thread answers. A rank that has gone further, or that waits in a collective of the script which the asking rank has not
entered, will not come. The gate then fails, the ranks have *separated*, and the call goes on without protection.

Silence proves nothing, because a rank may evaluate or save for a long time. A step only sets two attributes here.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from queue import Empty, SimpleQueue

from disttrain_contract.messages import UnevenSteps
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerGoneError, TrainingStopped, WorkerError, is_peer_failure
from disttrain_runtime.rank.connection import report_uneven_steps
from disttrain_runtime.rank.stacks import is_wait, read_stack
from disttrain_runtime.system.patching import override_value
from disttrain_runtime.torch_compat.flight_recorder import list_pending_collectives
from disttrain_runtime.torch_compat.groups import count_collectives

TICK_SECONDS = 1.0
MAX_QUESTION_SECONDS = 8.0
"""The longest time between two questions. Two answers must precede the operator's verdict on a mismatch."""
CRASH_SECONDS = 2.0
"""A process that outlives an error of its training call by this time has probably caught it."""
_REFUSAL = b"[[-1, -1, -1]]"
"""An arrival at a gate is a place, and the rank and its step if that place is the end. This one matches no other."""


class RanksSeparatedError(Exception):
    """Leaves a sync point before its first collective. The session catches it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where a rank is.

    Attributes:
        points: The sync points that it has reached.
        gates: The gates that it has entered.
        has_left: Whether it is outside the loop that makes its steps.
        is_blocked: Whether its training thread waits for other ranks.
        collectives: How many collectives it has entered in each of the script's process groups, by their names.
    """

    rank: int
    step: int
    points: int
    gates: int
    has_left: bool
    is_blocked: bool
    collectives: Mapping[str, int]


def find_absent_rank(places: Sequence[Place], earlier: Sequence[Place]) -> Place | None:
    """Return a rank that cannot reach the gate at which others wait, given the last two answers of all ranks."""
    gate = max(place.gates for place in places)
    waiting = [place for place in places if place.gates == gate]
    for place in places:
        if place.gates == gate:
            continue
        # gloo also counts sends and receives, so a higher count alone does not show that a rank needs another.
        is_stuck = place.is_blocked and place in earlier
        for other in waiting:
            is_ahead = any(count > other.collectives.get(name, count) for name, count in place.collectives.items())
            if place.points > other.points or (is_stuck and is_ahead):
                return place
    return None


def find_departed_rank(places: Sequence[Place]) -> Place | None:
    """Return the first rank that has left its loop, if others have not."""
    if all(place.has_left for place in places):
        return None
    return min((place for place in places if place.has_left), key=lambda place: (place.step, place.rank), default=None)


class Lockstep:
    """One rank's side of the gates of a call. All ranks must create it together, and pass a barrier before any gate.

    Args:
        group: The ranks.
        is_needed: False for a single rank, and for ranks whose steps the runtime itself keeps equal.

    Attributes:
        has_left: Whether this rank is outside the loop that makes its steps. The session sets it.
        has_separated: Whether the training thread has learned that no further gate can be passed.
    """

    def __init__(self, group: Group, *, is_needed: bool) -> None:
        self._rank = group.rank
        self._has_gpu = group.device.type != "cpu"
        self._began_ns = time.time_ns()
        self._is_needed = is_needed
        self._read_position: Callable[[], tuple[int, int]] = lambda: (0, 0)
        self._thread_id = threading.get_ident()
        self._lock = threading.Lock()
        self._answers: SimpleQueue[Callable[[], bytes] | None] = SimpleQueue()
        self._num_gates = self._num_questions = 0
        self._is_watching = self._is_waiting = self._has_ended = False
        self._departure: tuple[int, int] | None = None
        """The rank that has left the others and its step, while they have not met again."""
        self._is_separated = False
        """Whether no further gate can be passed. A thread may set it at any time."""
        self.has_left = self.has_separated = False
        if is_needed:
            self._gates = group.open_channel()
            self._questions = group.open_channel()
            self._refuse = self._gates.subscribe(self._close_gate)
            self._ask = self._questions.subscribe(self._answer)

    @contextmanager
    def watch(self, read_position: Callable[[], tuple[int, int]]) -> Iterator[None]:
        """Use the gates inside the block, given a function that returns the numbers of steps and of sync points."""
        if not self._is_needed:
            yield
            return
        with ExitStack() as stack:
            # The links keep this object, which must not keep the model after the call.
            stack.enter_context(override_value(self, "_read_position", read_position))
            stack.enter_context(override_value(self, "_is_watching", True))
            stack.callback(self._answers.put, None)
            threading.Thread(target=self._watch, name="disttrain-lockstep", daemon=True).start()
            try:
                yield
            except BaseException as error:
                self._withdraw(error)
                raise
        if self._departure is not None:  # After an error, the operator needs the report.
            report_uneven_steps(None)

    def check(self) -> None:
        """Raise `RanksSeparatedError` if no further gate can be passed. This does not communicate."""
        if self._is_separated:
            self.has_separated = True
            raise RanksSeparatedError

    def enter_barrier(self) -> None:
        """Wait for all ranks at this sync point, or raise `RanksSeparatedError` if one will not come."""
        if self._is_watching and not self._pass_gate(is_end=False):
            self.check()

    def reach_end(self) -> bool:
        """Wait for all ranks after their last step, once, and return False if one will not come."""
        if self._is_watching and not self._has_ended:
            self._has_ended = True
            self.has_separated = not self._pass_gate(is_end=True)
        return not self.has_separated

    def _pass_gate(self, *, is_end: bool) -> bool:
        """Wait for all ranks at this sync point or at the end of the call, and return False if one will not come."""
        step, points = self._read_position()
        self.has_left |= is_end
        with self._lock:
            if self._is_separated:
                return False
            self._num_gates += 1
        place = 2 * points + is_end
        departure = [self._rank, step] if is_end else [-1, -1]
        self._is_waiting = True
        try:
            wait = self._gates.reduce_bytes_async(json.dumps([[place, *departure]]).encode(), _merge_arrivals)
            arrivals = json.loads(wait())
        except PeerGoneError:
            if not self._is_separated:  # Otherwise a rank that has left may also have exited.
                raise
            return False
        finally:
            self._is_waiting = False
        if [arrival[0] for arrival in arrivals] == [place]:
            return True
        self._is_separated = True
        if ends := [(rank, last_step) for _, rank, last_step in arrivals if rank >= 0]:
            self._report(ends[0])
        return False

    def describe(self) -> str:
        """Return a clause that says how the ranks have separated."""
        if self._departure is None:
            return "the ranks make different numbers of steps"
        return "rank {} has left the training loop after step {}, but other ranks go on".format(*self._departure)

    def _withdraw(self, error: BaseException) -> None:
        """Let the others go on without this rank, whose call an exception has ended. This does not wait."""
        if isinstance(error, WorkerError | TrainingStopped) or is_peer_failure(error):
            return
        if isinstance(error, StopIteration) or (isinstance(error, SystemExit) and not error.code):
            self._refuse(self._num_gates + 1)
            return
        # If the rank crashes, the others should be restarted with it, and not run the rest of the script.
        timer = threading.Timer(CRASH_SECONDS, self._refuse, [self._num_gates + 1])
        timer.daemon = True
        timer.start()

    # The threads of the links

    def _close_gate(self, number: int) -> None:
        """Make a gate fail, because a rank that has not entered it says that it will not."""
        with self._lock:
            must_enter = self._num_gates < number and not self._is_separated
            self._is_separated = True
        if must_enter:
            self._gates.reduce_bytes_async(_REFUSAL, _merge_arrivals)

    def _answer(self, number: int) -> None:
        self._num_questions = number
        step, points = self._read_position()
        place = Place(
            rank=self._rank,
            step=step,
            points=points,
            gates=self._num_gates,
            has_left=self.has_left,
            is_blocked=self._is_watching and self._is_blocked(),
            collectives=count_collectives(),
        )
        self._answers.put(self._questions.reduce_bytes_async(json.dumps([asdict(place)]).encode(), _merge_places))

    def _is_blocked(self) -> bool:
        if (stack := read_stack(self._thread_id)) and is_wait(stack):
            return True
        # NCCL blocks the host at its next wait for the GPU, which may be any line of the script.
        return self._has_gpu and any(each.is_on_gpu for each in list_pending_collectives(self._began_ns) or ())

    # The watching thread

    def _watch(self) -> None:
        earlier: list[Place] = []
        seen = self._read_state()
        unchanged_since = asked_at = time.monotonic()
        with suppress(PeerGoneError):
            while True:
                with suppress(Empty):
                    if (wait := self._answers.get(timeout=TICK_SECONDS)) is None:
                        return
                    places = [Place(**fields) for fields in json.loads(wait())]
                    self._judge(places, earlier)
                    earlier, asked_at = places, time.monotonic()
                now = time.monotonic()
                if seen != (state := self._read_state()):
                    seen, unchanged_since = state, now
                    if self._departure is not None and not self._is_separated:  # The wait has ended by itself.
                        self._report(None)
                pause = min(max(TICK_SECONDS, (now - unchanged_since) / 4), MAX_QUESTION_SECONDS)
                if now - max(unchanged_since, asked_at) >= pause and self._may_wait_in_vain():
                    asked_at = now
                    self._ask(self._num_questions + 1)

    def _read_state(self) -> object:
        return self._read_position(), self._num_gates, self._is_waiting, self.has_left

    def _may_wait_in_vain(self) -> bool:
        if self._is_separated:
            return False
        return self._is_waiting or (self.has_left and self._is_blocked())

    def _judge(self, places: Sequence[Place], earlier: Sequence[Place]) -> None:
        absent = find_absent_rank(places, earlier)
        # The script may also deadlock by itself after an epoch, and the operator should then name the rank.
        is_deadlock = all(place.is_blocked and place in earlier for place in places)
        departed = find_departed_rank(places)
        if departed is not None and (absent is not None or is_deadlock) and self._is_watching:
            self._report((departed.rank, departed.step))
        if absent is not None and absent.rank == self._rank:
            with self._lock:  # It must not enter the gate between this test and its refusal.
                is_still_absent = self._num_gates == absent.gates and not self._is_separated
                self._is_separated |= is_still_absent
            if is_still_absent:
                self._gates.reduce_bytes_async(_REFUSAL, _merge_arrivals)
                self._refuse(absent.gates + 1)

    def _report(self, departure: tuple[int, int] | None) -> None:
        self._departure = departure
        if departure is None:
            report_uneven_steps(None)
        elif not self.has_left:
            report_uneven_steps(UnevenSteps(step=self._read_position()[0], message=self.describe()))


def _merge_arrivals(messages: Sequence[bytes]) -> bytes:
    """Keep the lowest rank for each place, so that the size does not grow with the number of ranks."""
    rows = sorted((row for message in messages for row in json.loads(message)), reverse=True)
    return json.dumps(sorted({row[0]: row for row in rows}.values())).encode()


def _merge_places(messages: Sequence[bytes]) -> bytes:
    """Keep the lowest of the ranks that are in the same place."""
    rows = sorted((row for message in messages for row in json.loads(message)), key=lambda row: -row["rank"])
    return json.dumps(list({json.dumps(row | {"rank": 0}, sort_keys=True): row for row in rows}.values())).encode()
