"""`protect`, and what the integrations share with it to identify a training call and to find its state.

- `protect`: drives a `TrainingSession` from a loop that calls it explicitly.
- `loop_common`: the objects, files and identity of a script's own loop.
- `deepspeed`: the state of a ZeRO engine.
- `frames`, `data_fingerprint`: tell the training calls of a script apart by their callers and their data.
"""
