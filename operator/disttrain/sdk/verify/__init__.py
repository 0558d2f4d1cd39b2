"""`disttrain verify`: runs a program with faults, and compares the steps that its ranks have repeated.

`runner` prepares and judges the job, with the help of `compare`. `cluster` and `disttrain.local.verify` run it.
"""
