"""The planner: every decision that the operator makes about a job. Start reading at `plan.py`.

The package is pure. It has no clock, network, randomness or logging, and it takes and returns frozen dataclasses. The
reconciler calls it.
"""
