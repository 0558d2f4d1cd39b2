"""The snapshots, which outlive the ranks in the memory of their agents. See docs/design/0069-snapshots.md.

**A complete snapshot survives until its successor is complete.** A snapshot is complete when each of its parts is in
all pods that are meant to hold it, so that any processes may die and any one of several pods may be lost. The successor
is the next snapshot, or the checkpoint of a stop. The only exception is a job without the memory for two generations.

- `snapshots`, `taker`: keep and open the snapshots of one training call, and take them.
- `schedule`, `budget`: decide when the next one is due, whether training waits for it, and whether it fits.
- `background`, `deferred`: copy the large tensors during the next step, and prove that they had not changed.
- `writer`: the order of the writes, which keeps this rule.
- `placement`: which rank holds which part, and how a new group gets its missing parts.
- `pod`, `state_file`, `saved`: the agent's files.
- `allocation`, `pinned_file`: provide their pages, and let a GPU write to them directly.
"""
