"""`ShapeInference`: hides the extra forward pass with which a pipeline's schedule starts in a new process.

```python
schedule = Schedule1F1B(stage, n_microbatches=4, loss_fn=loss_fn)
for inputs, targets in loader:
    schedule.step(inputs, target=targets)  # The first call of a process also runs the model to infer its shapes.
    optimizer.step()
```

torch puts back its own generator and the buffers after that pass, but not a counter or Python's generator. Only a pass
that the interrupted process would have made too may have an effect, so a position has the mode of each schedule.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch

from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.recovery.tracking.carried import CarriedState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.torch_compat import pipelining
from disttrain_runtime.training_calls.loop_common.roots import unwrap_stage


class ShapeInference:
    """The modes of a loop's schedules, by their paths. See `torch_compat.pipelining`."""

    def __init__(self, schedules: Mapping[str, Any]) -> None:
        self._schedules = schedules
        self._restored: dict[str, str] = {}
        """The saved modes of the schedules that have not been called since the restore."""
        self._patches = ExitStack()

    def capture(self) -> dict[str, str]:
        """Return the modes that an uninterrupted process would have."""
        return {path: pipelining.read_mode(schedule) for path, schedule in self._schedules.items()} | self._restored

    def restore(self, modes: Mapping[str, str]) -> None:
        """Let the next call of each schedule act as in the process that has captured these modes, until `close`."""
        self._restored = {path: mode for path, mode in modes.items() if path in self._schedules}
        for path in self._restored:
            patch = pipelining.wrap_shape_inference(self._schedules[path], partial(self._infer_shapes, path))
            self._patches.enter_context(patch)

    def close(self) -> None:
        """Detach from the schedules."""
        self._patches.close()

    @contextmanager
    def _infer_shapes(self, path: str, needed: str) -> Iterator[None]:
        schedule = self._schedules[path]
        saved = self._restored.pop(path, None)
        with ExitStack() as stack:
            if saved == needed:
                stack.enter_context(_undo_changes(schedule))
            elif saved is not None:  # The set-up may have left the schedule in this mode, as by an evaluation.
                pipelining.clear_mode(schedule)
            yield


@contextmanager
def _undo_changes(schedule: Any) -> Iterator[None]:
    """Put back the generators, and the state that the stages and the loss function can reach, after the block."""
    stages = pipelining.list_stages(schedule)
    models = {f"stage {stage.stage_index}": unwrap_stage(stage) for stage in stages}
    state = CarriedState(torch.device(stages[0].device))
    state.track(StateRoots(models=models, objects={"loss": pipelining.get_loss_function(schedule)}, has_modes=False))
    before, rng = state.export(), capture_rng()
    yield
    state.preview(before, None)
    restore_rng(rng)
