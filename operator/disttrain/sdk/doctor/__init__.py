"""Checks whether a cluster can run jobs, for `disttrain doctor`.

`state` reads the cluster, and records the resources that the user may not read instead of failing. `checks` turns that
state into findings with pure functions.
"""
