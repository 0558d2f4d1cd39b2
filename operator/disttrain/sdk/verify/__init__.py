"""`disttrain verify`: runs a program with and without faults, and compares what its ranks have recorded.

`runner` decides which runs to make, and `compare` judges them. `cluster` and `disttrain.local.verify` make one run.
"""
