"""Recovery, checkpoints and progress for unchanged scripts of the Hugging Face Trainer and of Lightning.

- `transformers`, `lightning`: attach to the framework and drive a `TrainingSession` from its loop.
- `loops`, `protect`: do so for a script's own loop, unchanged or with an explicit call. Both build on `loop_common`.
- `data_fingerprint`: tells the training calls of a script apart by their data.

docs/development/extending.md shows how to add another framework.
"""
