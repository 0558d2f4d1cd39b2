"""The parts that both ways to protect a script's own loop use: `spec.recovery.resumeLoops` and `protect`.

- `client`: the session, and the weights in snapshots and checkpoints.
- `files`: the form in which a position and the weights are saved.
- `loss`: the loss of a step, for a script that does not report it.
- `entry`: the settings with which the outermost loop starts, which tell its executions apart.
- `roots`: finds the models, the optimizers and the other objects when the outermost loop starts.
- `partition`, `pipelines`: which part of the model each rank holds, and the extra forward pass of a pipeline.
- `variables`, `liveness`: reads and writes the variables that are still needed, in the frames of the open loops.
- `outside_input`: notices input that a restart could not get again.
- `pacing`: when a checkpoint follows one of the script's, and how often a short outer loop has a sync point.
"""
