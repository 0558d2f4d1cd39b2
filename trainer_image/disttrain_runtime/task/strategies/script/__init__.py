"""Applies `spec.strategy` to a script that trains with DDP. See docs/design/0079-strategies-for-scripts.md.

- `strategy`: follows a training call, refuses the programs that do not fit, and holds the state for snapshots.
- `exchange`: connects one DDP wrapper to the `Compressor` or the `Synchronizer` that tasks use.
"""
