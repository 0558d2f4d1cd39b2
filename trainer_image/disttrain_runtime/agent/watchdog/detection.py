"""Which ranks hang. Pure: what was seen of them goes in, with the time that has passed; no clock, no process.

Progress is a change of a rank's step or phase. How long it may stay away depends on the phase, and for the parts of a
step on how long the steps have taken so far. A rank that waits for another one inside a collective is not hung,
however long it waits: the other one is, and its own agent sees that.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from disttrain_contract.stall import Phase, Stall
from disttrain_runtime.recovery.heartbeat import HeartbeatRecord

LOOK_SECONDS = 0.2
"""Between two looks at the ranks. An alarm is raised at the last look before the limit is passed."""
MAX_GAP = 3 * LOOK_SECONDS
"""What one look can add to a stall: when the agent itself did not run for a minute, the ranks probably did not either."""

FLOOR_SECONDS = 1.8
"""Shorter stalls happen on any busy machine: a page-in, a collection of garbage, a log line on a slow disk. Taking the stacks of all
ranks needs up to 0.1 s more, so that a rank that hangs is gone two seconds after its last sign of life."""
WAITING_SECONDS = 5.0
"""A wait for others that is worth a word, long before it could be an alarm: if another pod is silent, too, it is its fault."""
FACTOR = 5.0
"""Of the 99th percentile. With heavy-tailed steps (log-normal, sigma 0.6) one step in several million takes longer."""
FEW_STEPS = 20
"""Timed steps from which on their percentile means something."""
FEW_SECONDS, FEW_FACTOR = 30.0, 10.0
"""The limit until then: caches fill, compilers still specialise."""
FIRST_SECONDS = 300.0
"""For the first step, which compiles and connects."""

EARLY = 0.6
"""At this part of the limit ranks that all wait are asked where: the one that they wait for may be in another pod, whose agent ends
it and their group with it. It may have stood still for a whole step before they did, which is a fifth of the limit."""

IDLE_SECONDS, IDLE_SHARE = 0.1, 0.02
"""Of a processor: a program that only waits uses less. Threads of its libraries wake up now and then to look around."""

PATIENCE = {
    Phase.STARTING: 3600.0,  # a task may fetch its data, and the volume of a large state be slow
    Phase.SAVING: 600.0,
    Phase.EVALUATING: 300.0,  # one batch of it
    Phase.LOADING: 60.0,  # a stall of the data's storage
    Phase.RECONFIGURING: math.inf,  # the operator's business
    Phase.RENDEZVOUS: 30.0,  # the others may be late, but if all are here and do not meet, nobody is
    Phase.STATE_TRANSFER: 30.0,  # a chunk of the state takes milliseconds; 4 MB in half a minute is no link to train over
}
"""Limits of what is not a part of every step, or waits for a disk: much longer than it should ever take."""
UNHEARD_SECONDS = 60.0
"""The disk of the node's logs may stall for so long. If it is stuck for good, the rank that cannot print holds up all the others."""
WAIT_SECONDS = 900.0
"""How long a rank may wait for others inside a collective before its own agent ends it. They may be loading, saving,
evaluating, and agents and operator end whoever hangs; half of torch's own half an hour."""
EXCHANGE_SECONDS = 600.0
"""For a meeting of ranks that train by themselves in between: ordinary steps say nothing about it, and 15 Mbit/s carry a gigabyte in ten minutes."""
MEETING_SECONDS = 3600.0
"""The same for the others to come: they may be building for as long as that (see STARTING)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """One rank at one look. Beside its page, what the kernel says about its main thread."""

    beat: HeartbeatRecord | None
    """None: it keeps no page (a script of the user's)."""
    state: str = "S"
    """As in /proc: R runs, S sleeps, D waits for a disk, T is stopped, t is traced."""
    cpu_seconds: float = 0.0
    starved_seconds: float = 0.0
    """It could run, but got no processor."""
    ignores_order: bool = False
    """Its group is over, it was told, and it has not moved since."""
    paused: bool = False
    """Its output is left in its pipe, by us: it may be blocked on that."""
    printed: int | None = None
    """Bytes, of a script whose owner has set a limit; `cpu_seconds` are then those of all its processes. None: nobody asks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Watched:
    """One rank since its last sign of life."""

    seen: Seen
    stalled: float = 0.0
    """Seconds in which it could have moved but did not."""
    cpu_before: float = 0.0
    """Its processor time when the stall began."""
    unheard: float = 0.0
    """Seconds since then in which nobody read what it prints."""
    deaf: float = 0.0
    """The part of the stall since it was told that its group is over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """What stays the same for the life of the pod."""

    timeout: float | None = None
    """spec.recovery.hangTimeoutSeconds."""
    spinning: bool = False
    """Waiting for a GPU keeps a processor busy: then being busy says nothing."""
    scripts: bool = False
    """The ranks are programs that know nothing of us."""

    @property
    def reads_work(self) -> bool:
        """Whether scripts are looked at that closely: a long silence may be right, so only when their owner says that it is not."""
        return self.scripts and self.timeout is not None


def watch(before: Watched | None, seen: Seen, elapsed: float) -> Watched:
    """One more look at a rank, `elapsed` seconds after the one before."""
    if before is None or _moved(before, seen):
        return Watched(seen=seen, cpu_before=seen.cpu_seconds)
    starved = max(0.0, seen.starved_seconds - before.seen.starved_seconds)
    unheard = before.unheard + min(elapsed, MAX_GAP) if seen.paused else 0.0
    excused = 0.0 < unheard <= UNHEARD_SECONDS or seen.state == "t"  # a debugger's: somebody knows
    counted = 0.0 if excused else max(0.0, min(elapsed, MAX_GAP) - starved)
    deaf = before.deaf + counted if seen.ignores_order else 0.0
    return replace(before, seen=seen, stalled=before.stalled + counted, unheard=unheard, deaf=deaf)


def stalled(rules: Rules, watched: Watched, part: float = 1.0) -> Stall | None:
    """What is known about a rank that should have moved by now, or by this part of its limit."""
    if _is_deaf(rules, watched):
        return _stall(rules, watched)
    if watched.stalled + LOOK_SECONDS <= part * FLOOR_SECONDS and rules.timeout is None:
        return None  # spares the percentile
    if watched.stalled + LOOK_SECONDS <= part * _limit(rules, watched.seen):
        return None
    return _stall(rules, watched)


def has_gone_on(then: HeartbeatRecord | None, now: HeartbeatRecord | None) -> bool:
    """Whether a rank that waited for others got what it waited for. One whose group broke meanwhile did not."""
    if then is not None and now is not None and now.phase is Phase.RECONFIGURING and now.step == then.step:
        return False
    return now != then


def all_wait(rules: Rules, ranks: Iterable[Watched]) -> bool | None:
    """Whether every rank of the pod waits for others, and has for a while. None: there is nothing to tell by."""
    watched = [w for w in ranks if w.seen.beat is not None]
    if not watched:
        return None
    return all(w.stalled >= WAITING_SECONDS and _stall(rules, w).is_waiting for w in watched)


def _beat(watched: Watched) -> HeartbeatRecord:
    return watched.seen.beat or HeartbeatRecord(step=0, phase=Phase.STARTING, since=0.0)


def _stall(rules: Rules, watched: Watched) -> Stall:
    busy = not rules.spinning and watched.seen.cpu_seconds - watched.cpu_before > watched.stalled / 2
    beat, stopped = _beat(watched), watched.seen.state == "T"
    return Stall(step=beat.step, phase=beat.phase, seconds=watched.stalled, stopped=stopped, busy=busy)


def _is_deaf(rules: Rules, watched: Watched) -> bool:
    """Its group is over, its wait was ended, and it waits still. How long its steps take says nothing about that."""
    beat = watched.seen.beat
    if watched.deaf + LOOK_SECONDS <= FLOOR_SECONDS or beat is None or beat.phase in PATIENCE or rules.spinning:
        return False
    return _stall(rules, watched).is_waiting


def is_hung(rules: Rules, watched: Watched, stall: Stall) -> bool:
    """Its own fault for all that can be seen here, or nobody's and too long, or its wait was ended and it waits still."""
    if watched.deaf + LOOK_SECONDS > FLOOR_SECONDS:
        return True
    if stall.is_waiting and watched.seen.beat is None:
        return False  # a script: whether those of other pods work, only the operator can tell
    if stall.is_waiting:
        longest = MEETING_SECONDS if stall.phase in (Phase.RENDEZVOUS, Phase.EXCHANGING) else WAIT_SECONDS
        return stall.seconds > max(longest, 2 * (rules.timeout or 0.0))
    loads = stall.phase is Phase.STATE_TRANSFER and not stall.stopped  # what came is put into model and optimizer
    return not loads or stall.seconds > FIRST_SECONDS


def step_limit(beat: HeartbeatRecord) -> float:
    """For the parts of a step."""
    if not beat.durations:
        return FIRST_SECONDS
    if beat.timed < FEW_STEPS:
        return max(FEW_SECONDS, FEW_FACTOR * max(beat.durations))
    ordered = sorted(beat.durations)
    return max(FLOOR_SECONDS, FACTOR * ordered[math.ceil(0.99 * len(ordered)) - 1])


def _moved(before: Watched, seen: Seen) -> bool:
    """A sign of life, or of death: who is stopped, or goes on after that, gets his time anew."""
    last, stopped = before.seen, seen.state == "T"
    if last.beat != seen.beat or (last.state == "T") != stopped:
        return True
    if seen.beat is not None or stopped:
        return False
    used = abs(seen.cpu_seconds - before.cpu_before)  # less than before: one of its processes is gone
    return seen.printed is None or seen.printed != last.printed or used > IDLE_SECONDS + IDLE_SHARE * before.stalled


def _limit(rules: Rules, seen: Seen) -> float:
    beat = seen.beat
    if seen.state == "T":
        return rules.timeout or FLOOR_SECONDS  # whatever it was doing, it is not doing it
    if beat is None:
        return rules.timeout or math.inf
    if beat.phase is Phase.EXCHANGING:  # not in PATIENCE: who is told that its group is over must hear it at once
        return max(EXCHANGE_SECONDS, rules.timeout or 0.0)
    patience = PATIENCE.get(beat.phase, 0.0)
    if beat.phase in (Phase.RENDEZVOUS, Phase.STATE_TRANSFER):
        return max(patience, rules.timeout or 0.0)  # steps, done or not, say nothing about these
    if rules.timeout is None:
        return max(patience, step_limit(beat))
    if beat.phase in (Phase.STARTING, Phase.SAVING, Phase.EVALUATING, Phase.RECONFIGURING):
        return max(patience, rules.timeout)
    return rules.timeout if beat.timed else max(rules.timeout, FIRST_SECONDS)
