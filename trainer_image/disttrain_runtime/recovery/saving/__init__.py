"""Writes checkpoints to the job's directory. Copies in memory belong to `snapshots`.

- `save`: the one place where the ranks write a checkpoint.
- `collective_save`: handles an error inside a framework's sharded save.
- `job_directory`: that directory as the ranks see it.
- `script_save_meter`: reports a script whose own saves take much of its time.
"""
