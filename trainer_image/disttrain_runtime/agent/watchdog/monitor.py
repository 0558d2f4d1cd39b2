"""Look at the ranks a few times a second; when one hangs, keep everybody's stack, say who it is, end it.

When all of them wait, it may be for a rank elsewhere, slow or hung, or for each other, which only the operator can tell. Their
stacks are taken once, without a word, and kept if the group is ended before anybody has gone on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, replace

from disttrain_contract.messages import Failure
from disttrain_contract.stall import Stall, blame_key
from disttrain_runtime.agent import process_tree
from disttrain_runtime.agent.rank_process import RankProcess
from disttrain_runtime.agent.watchdog import detection as hang
from disttrain_runtime.agent.watchdog import main_thread, stacks
from disttrain_runtime.agent.watchdog import report as hang_story
from disttrain_runtime.agent.watchdog.detection import LOOK_SECONDS, Rules, Seen, Watched


@dataclass(frozen=True, slots=True)
class Alarm:
    """Who hears of a hung rank. Called on the event loop."""

    on_stacks: Callable[[str], str]
    """The text for the file beside the logs. Says where it is kept."""
    on_hang: Callable[[RankProcess, Failure], None]
    """The cause. The rank is killed right after."""
    on_killed: Callable[[RankProcess], None]
    """It is dying of SIGKILL, and cannot be reaped yet."""
    on_stall: Callable[[], None]
    """`Watch.stall` is another."""


class Watch:
    """Runs on the event loop. `ranks` gives those that should be making progress."""

    def __init__(self, rules: Rules, ranks: Callable[[], Iterable[RankProcess]], alarm: Alarm) -> None:
        self._rules, self._ranks, self._alarm = rules, ranks, alarm
        self._loop = asyncio.get_running_loop()
        self._watched: dict[int, Watched] = {}
        self._at = self._loop.time()
        self._asking: asyncio.Task[None] | None = None
        """Takes stacks."""
        self._picture: hang_story.Picture | None = None
        """Since all ranks wait, until one goes on."""
        self._shown = False
        """Of this incarnation everybody's stacks are kept already."""
        self.stall: Stall | None = None
        """All ranks stand still: of the one furthest behind, as it was when that was first seen."""
        self.waiting: bool | None = None
        """Whether all ranks wait for ranks of other pods; None when there is none to tell by."""
        self.alone = False
        """Whether these ranks are the whole group."""
        self._timer = self._loop.call_later(LOOK_SECONDS, self._look)

    def close(self) -> None:
        """Look no more."""
        self._timer.cancel()

    def over(self) -> None:
        """The group is ended. If nobody has gone on, nobody was merely slow: who reads the cause will ask where they stood."""
        self._forget_old(self._ranks())
        if self._picture is not None and not self._shown:
            self._alarm.on_stacks(self._picture.text)
        self._picture = None

    def begin(self) -> None:
        """Another incarnation: that ranks waited for others in the last one says nothing about it. Tells nobody."""
        self.over()
        self._watched, self.stall, self._shown = {}, None, False
        self.waiting = None if self.waiting is None else False

    def _look(self) -> None:
        now = self._loop.time()
        elapsed, self._at = now - self._at, now
        self._timer = self._loop.call_later(LOOK_SECONDS, self._look)
        ranks = {rank.pid: rank for rank in self._ranks()}
        for rank in ranks.values():
            rank.await_death(self._alarm.on_killed)
        work = process_tree.cpu_seconds(ranks) if self._rules.reads_work else {}
        self._watched = {pid: self._watch(rank, elapsed, work.get(pid)) for pid, rank in ranks.items()}
        found = {pid: hang.stalled(self._rules, watched) for pid, watched in self._watched.items()}
        stalls = {pid: stall for pid, stall in found.items() if stall is not None}
        hung = {pid: stall for pid, stall in stalls.items() if hang.is_hung(self._rules, self._watched[pid], stall)}
        if self.alone and len(hung) == len(ranks):  # nobody waits for them, and nobody else has their state
            hung = {pid: stall for pid, stall in hung.items() if stall.stopped or stall.seconds > hang.FEW_SECONDS}
        if hung and self._asking is None:
            pid = min(hung, key=lambda pid: blame_key(hung[pid]))
            self._ask(self._end(ranks[pid], hung[pid], list(ranks.values())))
        self._tell(self._standstill(ranks, stalls), hang.all_wait(self._rules, self._watched.values()))

    def _standstill(self, ranks: Mapping[int, RankProcess], stalls: Mapping[int, Stall]) -> Stall | None:
        """Of the rank furthest behind, if all stand still. That all wait is told once there is a picture of it: whoever hears
        it may end the group, and then they stand elsewhere."""
        self._forget_old(ranks.values())
        if self._picture is None and self._asking is None:
            self._look_early(ranks)
        if not stalls or len(stalls) < len(ranks):
            return None
        worst = min(stalls.values(), key=blame_key)
        if not worst.is_waiting or self._rules.scripts:  # a script cannot be asked where it stands
            return worst
        return replace(self._picture.stall, seconds=worst.seconds) if self._picture is not None else None

    def _look_early(self, ranks: Mapping[int, RankProcess]) -> None:
        """Ask them where they wait, if all do: when their group is ended it is too late."""
        if self._rules.scripts:
            return
        found = {pid: hang.stalled(self._rules, watched, hang.EARLY) for pid, watched in self._watched.items()}
        waiting = {pid: stall for pid, stall in found.items() if stall is not None and stall.is_waiting}
        if waiting and len(waiting) == len(ranks):
            pid = min(waiting, key=lambda pid: blame_key(waiting[pid]))
            self._ask(self._remember(ranks[pid], waiting[pid], list(ranks.values())))

    def _forget_old(self, ranks: Iterable[RankProcess]) -> None:
        then = self._picture.beats if self._picture is not None else {}
        if any(rank.pid in then and hang.has_gone_on(then[rank.pid], rank.board.beat()) for rank in ranks):
            self._picture = None

    def _tell(self, stall: Stall | None, waiting: bool | None) -> None:
        if (stall is None) != (self.stall is None) or waiting is not self.waiting:
            self.stall, self.waiting = stall, waiting
            self._alarm.on_stall()

    def _watch(self, rank: RankProcess, elapsed: float, work: float | None) -> Watched:
        """`work`: processor time of all its processes, where that is looked at."""
        kernel = main_thread.look(rank.pid)
        seen = Seen(
            beat=rank.board.beat(),
            state=kernel.state if kernel else "Z",
            cpu_seconds=work if work is not None else kernel.cpu_seconds if kernel else 0.0,
            starved_seconds=kernel.starved_seconds if kernel else 0.0,
            ignores_order=rank.ignores_order,
            paused=rank.paused,
            printed=rank.printed if work is not None else None,
        )
        return hang.watch(self._watched.get(rank.pid), seen, elapsed)

    async def _end(self, rank: RankProcess, stall: Stall, ranks: list[RankProcess]) -> None:
        """The other ranks may wait for it, or hang, too: they are looked at again when it is gone."""
        beat = rank.board.beat()
        taken = await stacks.take(ranks)
        if rank.board.beat() != beat or rank not in self._ranks():
            return  # it moved, or died, meanwhile
        if stall.stopped and not hang_story.main_frames(taken[rank.pid]):
            taken[rank.pid] = stacks.last_words(rank) or taken[rank.pid]
        failure = hang_story.failure(rank.spec.rank, rank.spec.local_rank, stall, taken[rank.pid])
        by_rank = {r.spec.rank: taken[r.pid] for r in ranks}
        kept = self._alarm.on_stacks(hang_story.whole(by_rank, rank.spec.rank, failure.message))
        self._shown = True
        self._alarm.on_hang(rank, hang_story.pointing_to(kept, failure))
        rank.kill_group()  # a SIGTERM would not be heard

    async def _remember(self, behind: RankProcess, stall: Stall, ranks: list[RankProcess]) -> None:
        """Nobody is paused for it, and if one moves meanwhile, the next look sees that."""
        beats = {r.pid: r.board.beat() for r in ranks}
        taken = await stacks.take(ranks, pause=False)
        by_rank = {r.spec.rank: taken[r.pid] for r in ranks}
        self._picture = hang_story.picture(behind.spec.rank, stall, by_rank, beats)

    def _ask(self, work: Coroutine[None, None, None]) -> None:
        """One at a time: a rank has one place to write its stacks to."""
        self._asking = self._loop.create_task(work)
        self._asking.add_done_callback(self._asked)

    def _asked(self, task: asyncio.Task[None]) -> None:
        self._asking = None
        task.result()  # a defect of ours goes to the loop's handler
