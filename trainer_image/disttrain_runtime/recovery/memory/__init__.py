"""The snapshots, which outlive the ranks in the memory of their agents. See docs/design/0069-snapshots.md.

- `snapshots`: takes and reads those of one training call.
- `schedule`, `budget`: decide when the next one is due, and whether it fits.
- `writer`: the order of the writes, which always leaves a complete snapshot.
- `placement`: which rank holds which part, and how a new group gets what it lacks.
- `pod`, `state_file`: the agent's files.
"""
