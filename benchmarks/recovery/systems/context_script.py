"""The loop of `torchrun_script.py` with `TrainingContext` in place of its own checkpoint code."""

from __future__ import annotations

import itertools

import torch

from benchmarks.recovery import workload
from disttrain_runtime import TrainingContext


def main() -> None:
    """Train until the process is killed."""
    settings = workload.settings()
    data = workload.Samples()
    model = workload.model(int(settings["megabytes"]))
    # The recorder opens the step log, which is where a spare waits.
    recorder = workload.StepRecorder(settings["step_log"], int(settings["digest_every"]))
    optimizer = workload.RecordingSGD(model.parameters(), recorder)

    def train(ctx: TrainingContext) -> None:
        ddp_model = ctx.ddp(model, gradient_as_bucket_view=True)
        for step in itertools.count(ctx.completed_steps):
            inputs, targets = workload.batch(data, step, ctx.rank, ctx.world_size)
            with ctx.step():
                optimizer.zero_grad()
                torch.autograd.backward(recorder.loss(ddp_model(inputs), targets))
                optimizer.step()

    TrainingContext({"model": model, "optimizer": optimizer}).run(train)


if __name__ == "__main__":
    main()
