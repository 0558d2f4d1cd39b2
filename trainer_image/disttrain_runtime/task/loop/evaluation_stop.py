"""`EvaluationStop`: cancels an evaluation after SIGTERM, because it could outlast the grace period.

All ranks evaluate the same number of batches. Before each, they start to tell each other whether they must stop, and
read the answer before the next. The resumed job repeats the evaluation. One that has changed the model, as the
observers of quantization do, is therefore completed instead.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from disttrain_contract.stall import Phase
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.serialization.digests import compute_joint_checksum
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from disttrain_runtime.task.strategies.parallel.shard import persistent_buffers


class EvaluationStoppedError(Exception):
    """Ends an evaluation before the same batch on all ranks."""


class EvaluationStop:
    """One rank's side of one evaluation. Without `is_allowed`, it only sends heartbeats."""

    def __init__(self, runtime: RankRuntime, session: TrainingSession, model: nn.Module, *, is_allowed: bool) -> None:
        self._runtime = runtime
        self._session = session
        self._model = model
        self._is_allowed = is_allowed
        self._initial_state = self._summarize_state() if is_allowed else None
        self._read_answer: Callable[[], list[int]] = lambda: [False]

    def enter(self, phase: Phase) -> None:
        """Send the heartbeat of a batch or of the end, or raise `EvaluationStoppedError`. Collective."""
        runtime = self._runtime
        group = self._session.group
        if self._is_allowed:
            runtime.heartbeat.enter(Phase.REPORTING)  # The agent must see that this rank only waits for others.
            if self._read_answer()[0]:
                if not group.all_reduce_max([self._summarize_state() != self._initial_state])[0]:
                    raise EvaluationStoppedError
                self._is_allowed = False
            elif phase is Phase.EVALUATING:
                self._read_answer = group.all_reduce_max_async([runtime.stop_requested])
        runtime.heartbeat.enter(phase)

    def _summarize_state(self) -> tuple[int, bytes]:
        buffers = [to_local(buffer) for buffer in persistent_buffers(self._model) if not buffer.is_meta]
        return compute_joint_checksum(buffers), self._session.restorer.pack_counters()
