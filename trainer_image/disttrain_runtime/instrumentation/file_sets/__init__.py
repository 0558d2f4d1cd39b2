"""Keeps a script from loading files of different steps as one checkpoint.

Atomic files do not make a checkpoint of several files atomic. A save, here, is everything that the ranks write between
two steps, if `torch.save` or safetensors takes part. Only the script knows which of those files belong together, so
nothing is changed or refused until it reads files from both sides of an interrupted save.

- `recorder`: records each save, and keeps the previous versions of its files until the next step.
- `journal`: the records, and the decision whether the last save was interrupted.
- `guard`: notices a load that mixes two steps. It then has the save undone, or fails the job.
"""
