"""The operator's I/O: the Kubernetes client, the cache, leader election, metrics, logging and the clock.

`observe`, `observe_pod` and `observe_agent` parse the planner's input, and `apply` executes its actions. Nothing here
decides what happens to a job.
"""
