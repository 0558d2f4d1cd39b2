"""Optional features that attach to an unchanged program. The core never imports them.

- `transformers`, `lightning`: attach to the framework and drive a `TrainingSession` from its loop.
- `loops`: does so for a script's own loops.
- `trackers`: a restarted rank continues its runs in MLflow, Weights & Biases and TensorBoard.

`instrumentation.ATTACHMENTS` names them, and docs/development/extending.md shows how to add another framework.
"""
