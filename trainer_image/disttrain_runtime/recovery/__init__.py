"""Keeps training running when ranks fail. Every recovery is a restart, whatever the program is.

`session` is the entry point, and `client` says what a training loop must provide. The story reads from top to bottom:

1. `keep`: in each step, a rank keeps its state of the last completed one. `save` writes it into a checkpoint.
2. `leave`: after a failure, a survivor puts that state into the memory of its agent, and exits.
3. `find`: the new processes choose the newest complete state, in memory or in a checkpoint.
4. `load`: each takes its part, and compares it with what was live.
5. `check`: the ranks test all the time that the next recovery would work, and that their replicas are equal.

`memory` holds the state between two processes, `snapshot` finds what training changes outside the weights, and `data`
restores the position of a data loader.
"""
