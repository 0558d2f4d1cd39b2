"""Copies of checkpoints in remote storage (`spec.checkpoint.remote`), which survive the loss of the volume.

A rank starts at `access`, which waits out errors and schedules uploads with `mirror`. A separate process,
`mirror_main`, transfers the data using `checkpoints` (layout and protocol), `claim` (fencing) and `store` (the obstore
wrapper).
"""
