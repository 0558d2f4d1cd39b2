"""`MachineRunner`: keeps the state of the pure `state_machine`, and gives it a clock and a timer.

The parts of the agent read `MachineRunner.snapshot` and send their events to `handle`. `App` acts on each transition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from disttrain_runtime.agent import state_machine as sm
from disttrain_runtime.agent.volume_monitor import VolumeMonitor


class MachineRunner:
    """Applies events to the state machine. Runs on the event loop.

    Args:
        config: The constant inputs of the state machine.
        volume: Tells whether the job's volume explains a failure or a delay.
        pop_saved_bytes: See `Supervisor.pop_saved_bytes`.
        on_transition: Receives the previous state and the actions of each event. It may send further events.

    Attributes:
        snapshot: The current state.
    """

    def __init__(
        self,
        config: sm.AgentConfig,
        volume: VolumeMonitor,
        pop_saved_bytes: Callable[[], int],
        on_transition: Callable[[sm.AgentSnapshot, Sequence[sm.AgentAction]], None],
    ) -> None:
        self.config = config
        self._volume = volume
        self._pop_saved_bytes = pop_saved_bytes
        self._on_transition = on_transition
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self.snapshot = sm.AgentSnapshot()

    def handle(self, event: sm.AgentEvent) -> None:
        """Apply one event, and have the resulting actions performed."""
        if isinstance(event, sm.RankFailed | sm.RankExited) and event.failure is not None:
            event = replace(event, failure=self._volume.explain_failure(event.failure))
        before = self.snapshot
        self.snapshot, actions = sm.transition(self.config, before, event, self._loop.time())
        self._on_transition(before, actions)
        if self.snapshot != before:
            self._schedule_tick()

    def record_live_ranks(self, local_ranks: frozenset[int]) -> None:
        """See `state_machine.record_live_ranks`."""
        self.snapshot = sm.record_live_ranks(self.snapshot, local_ranks)

    def _schedule_tick(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        deadline = self.snapshot.next_deadline()
        self._timer = self._loop.call_at(deadline, self._tick) if deadline is not None else None

    def _tick(self) -> None:
        self.handle(sm.Tick(self._pop_saved_bytes(), self._volume.may_be_blocking()))
