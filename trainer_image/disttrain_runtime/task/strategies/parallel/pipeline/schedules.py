"""The mapping from `pipeline.schedule` to PyTorch's pipeline schedules.

With S stages of equal cost and M microbatches, a rank is idle for this fraction of a step:

- gpipe and 1f1b: (S - 1) / (M + S - 1). See Huang et al. 2019, "GPipe", and Narayanan et al. 2019, "PipeDream".
  1F1B stores the activations of S microbatches instead of M.
- interleaved1f1b with v virtual stages per rank: (S - 1) / (vM + S - 1). See Narayanan et al. 2021, "Efficient
  Large-Scale Language Model Training".
- zeroBubble (ZB-V): (S - 1) / (6M + S - 1), if the forward, input-backward and weight-backward passes take equally
  long. Qi et al. 2023, "Zero Bubble Pipeline Parallelism", report 0 because no rank waits once it has started.
  Here all ranks end a step together, so the last rank's late start of S - 1 passes counts as idle time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.distributed.pipelining import (
    PipelineStage,
    Schedule1F1B,
    ScheduleGPipe,
    ScheduleInterleaved1F1B,
    ScheduleZBVZeroBubble,
)
from torch.distributed.pipelining.schedules import PipelineScheduleMulti, PipelineScheduleSingle

from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.task.strategies.parallel.pipeline.stage import PrefetchingStage

_SINGLE_STAGE: dict[str, type[ScheduleGPipe | Schedule1F1B]] = {"gpipe": ScheduleGPipe, "1f1b": Schedule1F1B}
_MULTI_STAGE: dict[str, type[ScheduleInterleaved1F1B | ScheduleZBVZeroBubble]] = {
    "interleaved1f1b": ScheduleInterleaved1F1B,
    "zeroBubble": ScheduleZBVZeroBubble,
}
Schedule = PipelineScheduleSingle | PipelineScheduleMulti


def make_schedule(name: str, stages: Sequence[PipelineStage], microbatches: int) -> Schedule:
    """Build the schedule for this rank's stages. The last stage must return the loss.

    Gradients are summed over the microbatches, not averaged, because the losses are already weighted.

    Raises:
        EntrypointError: The schedule does not support this number of microbatches.
    """
    if name == "1f1b" and microbatches == 1:  # PyTorch refuses this, although the two schedules are then the same.
        name = "gpipe"
    for stage in stages:
        if isinstance(stage, PrefetchingStage):
            # Prefetch no more microbatches than the schedule stores activations for anyway.
            stage.enable_prefetch(microbatches if name == "gpipe" else stage.num_stages - 1, microbatches)
    try:
        if name in _SINGLE_STAGE:
            return _SINGLE_STAGE[name](stages[0], microbatches, loss_fn=_get_loss, scale_grads=False)
        return _MULTI_STAGE[name](list(stages), microbatches, loss_fn=_get_loss, scale_grads=False)
    except ValueError as error:
        raise EntrypointError(
            f"strategy.parallelism.pipeline: schedule {name} cannot run with microbatches: {microbatches}. {error}"
        ) from error


def _get_loss(output: Tensor, targets: Any) -> Tensor:
    return output
