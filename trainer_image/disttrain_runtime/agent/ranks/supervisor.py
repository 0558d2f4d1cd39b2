"""Owns the pod's processes: starts and signals ranks, reaps children, and cleans up orphans.

The supervisor makes no decisions about the job. `App` and `RankStarter` tell it what to do.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Callable
from contextlib import suppress

from disttrain_runtime.agent.forkserver.client import ForkServerClient
from disttrain_runtime.agent.launching.execute import Launcher, execute
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.agent.ranks.cleanup import is_cleanup_process, is_resource_tracker, kill_processes
from disttrain_runtime.agent.ranks.rank_process import RankListener, RankProcess
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory
from disttrain_runtime.system import process, procfs

logger = logging.getLogger(__name__)
TRACKER_SECONDS = 10.0
"""How long a resource tracker gets to exit. It needs milliseconds, unless a client cannot be killed."""
ORPHAN_SECONDS = 30.0
"""How long new ranks wait for a killed orphan to exit, which takes seconds if it has much memory."""


class Supervisor:
    """Manages the agent's child processes. Runs on the event loop of the main thread.

    Args:
        listener: Receives the output and the messages of the ranks.
        on_exit: Called with a rank and its exit status, which is negative for a signal, once the rank is reaped.
        init: Whether to act as an init process, which adopts and reaps orphans and kills the orphans that outlive their
            rank. Otherwise only the ranks that this supervisor started are touched.
        fork_server: Starts the ranks if given. It requires `init`, because forked ranks are adopted as orphans.
    """

    def __init__(
        self,
        listener: RankListener,
        on_exit: Callable[[RankProcess, int], None],
        *,
        init: bool,
        fork_server: ForkServerClient | None = None,
        snapshot_memory: SnapshotMemory | None = None,
    ) -> None:
        if fork_server is not None and not init:
            raise ValueError("a fork server requires init=True, because its ranks are adopted as orphans")
        self._listener = listener
        self._on_exit = on_exit
        self._init = init
        self._fork_server = fork_server
        self._loop = asyncio.get_running_loop()
        self._ranks: dict[int, RankProcess] = {}
        self._parked: dict[int, tuple[RankProcess, Callable[[RankProcess], None]]] = {}
        self._daemons: set[int] = set()
        """The orphans that the parked command had left before it was parked."""
        self._retired_fork_servers: list[ForkServerClient] = []
        self._snapshot_memory = snapshot_memory
        self._spared: set[int] = set()
        self._cleanup_began = 0.0
        self._unkillable: set[int] = set()
        """The orphans that have outlasted `ORPHAN_SECONDS`. They do not delay later starts."""
        self.wait_for_descendants = False
        """Set during an orderly stop: however a signalled rank exits, it has not ended until its descendants have."""
        if init:
            process.become_subreaper()
        self._loop.add_signal_handler(signal.SIGCHLD, self.reap)
        if fork_server is not None:
            fork_server.start()

    def replace_fork_server(self, fork_server: ForkServerClient | None) -> None:
        """Close the fork server, and start ranks from `fork_server` from now on."""
        if self._fork_server is not None:
            self._fork_server.close()
            self._retired_fork_servers.append(self._fork_server)
        self._fork_server = fork_server
        if fork_server is not None:
            fork_server.start()

    def park(self, command: RankProcess, on_exit: Callable[[RankProcess], None]) -> None:
        """Stop treating a process as a rank. It keeps running, with its descendants, and its output is still read."""
        self._parked[command.pid] = self._ranks.pop(command.pid), on_exit
        self._daemons = set(procfs.list_children(os.getpid()))
        command.resume()

    def unpark(self, command: RankProcess) -> None:
        """Treat a parked process as a rank again."""
        self._ranks[command.pid], _ = self._parked.pop(command.pid)

    def kill_parked(self, command: RankProcess) -> None:
        """Kill a parked process, unless it has been reaped. The processes that it leaves behind count as orphans."""
        if command.pid in self._parked:
            command.kill()

    def spare(self, pid: int) -> None:
        """Keep `kill_orphans` from killing or waiting for a child that the agent has started for its own use."""
        self._spared.add(pid)

    def is_supervised(self, rank: RankProcess) -> bool:
        """Return whether a rank, or a descendant for which the supervisor waits, still exists."""
        return rank.pid in self._ranks

    def start(self, spec: RankSpec) -> None:
        """Start a rank. Raise OSError or ValueError if its program cannot be executed."""
        launch: Launcher = self._fork_server.launch if self._fork_server else execute
        processes = int(spec.environment.get("LOCAL_WORLD_SIZE", "0"))
        shard_files = self._snapshot_memory.get_paths(processes) if self._snapshot_memory is not None else ""
        rank = RankProcess(spec, self._listener, self._loop, launch, shard_files)
        self._ranks[rank.pid] = rank

    def announce_deadline(self, at: float) -> None:
        """Tell the ranks when they will be killed because the pod terminates."""
        for rank in self._ranks.values():
            rank.heartbeat_page.set_deadline(at)

    @property
    def ranks(self) -> tuple[RankProcess, ...]:
        """The ranks that have not been asked to stop."""
        return tuple(rank for rank in self._ranks.values() if not rank.signalled)

    @property
    def saving_ranks(self) -> frozenset[int]:
        """The local ranks that are writing a checkpoint or transferring a snapshot."""
        return frozenset(rank.spec.local_rank for rank in self._ranks.values() if rank.is_saving)

    def terminate(self, skip: int | None = None) -> None:
        """Send SIGTERM to every rank except the local rank `skip`."""
        for rank in self._ranks.values():
            if rank.spec.local_rank != skip:
                rank.terminate()

    def pop_saved_bytes(self) -> int:
        """Return the largest `RankProcess.pop_saved_bytes` of the ranks."""
        return max((rank.pop_saved_bytes() for rank in self._ranks.values()), default=0)

    def kill(self, only: frozenset[int] | None = None) -> None:
        """Send SIGKILL to the process groups of the local ranks in `only`, or of all ranks if it is None."""
        for rank in self._ranks.values():
            if only is None or rank.spec.local_rank in only:
                rank.kill()
                if rank.deferred_status is not None:
                    _kill(self._find_orphans(rank))

    def pause(self) -> None:
        """Stop reading the output of all ranks."""
        for rank in self._ranks.values():
            rank.pause()

    def resume(self) -> None:
        """Resume reading the output of all ranks."""
        for rank in self._ranks.values():
            rank.resume()

    def reap(self) -> None:
        """Reap every child that has exited. This runs on SIGCHLD, and is safe to call at any time."""
        while (pid := self._find_exited_child()) is not None:
            if parked := self._parked.pop(pid, None):
                command, on_exit = parked
                self._reap_rank(command)
                on_exit(command)
                continue
            rank = self._ranks.get(pid)
            if rank is None or rank.deferred_status is not None:
                self._reap_other(pid)
                self._finish_deferred_exits()
            elif not self._hand_over_to_orphans(rank):
                del self._ranks[pid]
                self._notify_exit(rank, self._reap_rank(rank))

    def _hand_over_to_orphans(self, rank: RankProcess) -> bool:
        """Hand the signal and the remaining time to the children of a wrapper that exited before them.

        A shell without a trap dies of SIGTERM and does not forward it. A shell with a trap exits by itself, often
        before its child has saved. After SIGKILL, the workers of a launcher survive in sessions of their own.
        """
        if not self._init or not rank.signalled:
            return False
        result = os.waitid(os.P_PID, rank.pid, os.WEXITED | os.WNOWAIT)
        died_of_sigterm = result is not None and (result.si_code, result.si_status) == (os.CLD_KILLED, signal.SIGTERM)
        orphans = self._find_orphans(rank)
        if not orphans or not (self.wait_for_descendants or (died_of_sigterm and not rank.killed)):
            return False
        # The PID stays reserved as the session ID.
        rank.deferred_status = os.waitstatus_to_exitcode(os.waitpid(rank.pid, 0)[1])
        _kill(orphans) if rank.killed else _forward_sigterm(rank, orphans)
        return True

    def _finish_deferred_exits(self) -> None:
        """Finish the exited ranks that have no orphans left, and signal the orphans of the others."""
        for pid, rank in list(self._ranks.items()):
            if rank.deferred_status is None:
                continue
            if orphans := self._find_orphans(rank):  # Each orphan that exits may leave orphans of its own.
                _kill(orphans) if rank.killed else _forward_sigterm(rank, orphans)
            else:
                del self._ranks[pid]
                rank.close()
                self._notify_exit(rank, rank.deferred_status)

    def _find_orphans(self, rank: RankProcess) -> list[int]:
        """Return the rank's adopted children, except the cleanup processes, which exit by themselves."""
        return [pid for pid in self._find_adopted(rank) if not is_cleanup_process(pid)]

    def _find_adopted(self, rank: RankProcess) -> list[int]:
        """Return the adopted children in the rank's sessions.

        Process groups are not enough to find them, because `timeout` and shell jobs create their own.
        """
        result = []
        for pid in procfs.list_children(os.getpid()):
            with suppress(ProcessLookupError):
                if pid != rank.pid and os.getsid(pid) in rank.sessions:
                    result.append(pid)
        return result

    def _notify_exit(self, rank: RankProcess, status: int) -> None:
        self._reap_fork_server()
        self._on_exit(rank, status)

    def kill_orphans(self) -> bool:
        """Kill leftover orphans, which may hold GPU memory or ports. This does nothing while a rank exists.

        Returns:
            Whether new ranks may start. If not, repeat the call. A forked loader worker keeps its rank's GPU memory
            allocated until it has exited, and a resource tracker still has to unlink names that new ranks may use.
            `torch_shm_manager` is not waited for, because its names are unique.
        """
        if not self._init or self._ranks:
            return True
        cleaners = kill_processes(self._list_leftovers)
        trackers = list(filter(is_resource_tracker, cleaners))
        leftovers = set(self._list_leftovers()) - cleaners
        killed, now = leftovers - self._unkillable, self._loop.time()
        began = self._cleanup_began = self._cleanup_began or now
        if (killed and now < began + ORPHAN_SECONDS) or (trackers and now < began + TRACKER_SECONDS):
            return False
        self._cleanup_began, self._unkillable = 0.0, leftovers
        if killed:
            pids = ", ".join(map(str, sorted(killed)))
            logger.warning("old processes have not exited, and may still hold GPU memory: %s", pids)
        if trackers:
            logger.warning("killing a resource tracker that has not exited, so shared memory may remain in /dev/shm")
            _kill(trackers)  # Later, it would unlink the files that the new ranks have created.
        return True

    def list_killed(self) -> list[int]:
        """Return the ranks that have outlasted SIGKILL so far and, once no rank is left, their descendants."""
        if not self._ranks:
            return self._list_leftovers()
        killed = [rank for rank in self._ranks.values() if rank.killed]
        return [pid for rank in killed for pid in (rank.pid, *self._find_adopted(rank))]

    def _list_leftovers(self) -> list[int]:
        """Return the descendants that belong to no fork server or parked command."""
        known = {self._fork_server.pid if self._fork_server is not None else None, *self._spared}
        for command, _ in self._parked.values():
            if not command.killed:
                known |= {command.pid, *self._daemons, *self._find_adopted(command)}
        orphans = [pid for pid in procfs.list_children(os.getpid()) if pid not in known]
        return [pid for orphan in orphans for pid in (orphan, *procfs.list_descendants(orphan))]

    def close(self) -> None:
        """Remove the SIGCHLD handler."""
        self._loop.remove_signal_handler(signal.SIGCHLD)

    def _reap_rank(self, rank: RankProcess) -> int:
        """Kill the process group of an exited rank, reap the rank and return its exit status."""
        rank.kill_group()  # Before reaping, while the PID cannot be reused.
        status = os.waitstatus_to_exitcode(os.waitpid(rank.pid, 0)[1])
        rank.close()
        return status

    def _reap_other(self, pid: int) -> None:
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        self._spared.discard(pid)
        if self._fork_server is not None and pid == self._fork_server.pid:
            self._fork_server.handle_exit(status)
        for retired in self._retired_fork_servers:
            if pid == retired.pid:
                retired.handle_exit(status)
        self._retired_fork_servers = [retired for retired in self._retired_fork_servers if retired.pid is not None]

    def _reap_fork_server(self) -> None:
        """Reap an exited fork server before a rank is diagnosed, so that its OOM kill is not attributed to the rank."""
        pid = self._fork_server.pid if self._fork_server is not None else None
        if pid is not None and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            self._reap_other(pid)

    def _find_exited_child(self) -> int | None:
        """Return the PID of a child that has exited, without reaping it."""
        options = os.WEXITED | os.WNOHANG | os.WNOWAIT
        try:
            if self._init:
                result = os.waitid(os.P_ALL, 0, options)
                return result.si_pid if result else None
            return next((pid for pid in self._ranks if os.waitid(os.P_PID, pid, options)), None)
        except ChildProcessError:
            return None


def _kill(pids: list[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _forward_sigterm(rank: RankProcess, pids: list[int]) -> None:
    """Send SIGTERM to each orphan once, starting with the orphans that have a handler.

    A process that prints into a pipe would fail while saving if the reader were terminated first.
    """
    catching = {pid for pid in pids if procfs.has_signal_handler(pid, signal.SIGTERM)}
    # A process that has removed its handler is already reacting to a forwarded SIGTERM, and another would kill it.
    reacting = rank.with_handler.intersection(pids) - catching
    for pid in (catching if catching or reacting else set(pids)) - rank.signalled_orphans:
        rank.signalled_orphans.add(pid)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
