"""Keeps training running when ranks fail. Every recovery is a restart, whatever the program is.

`session` is the entry point, and `client` has the interface that a training loop must implement. In the order of
events:

1. `sync`: now and then, between two steps, the ranks take a snapshot (`snapshots`) or write a checkpoint (`saving`).
   `checks` tests there that a recovery would work.
2. After a failure, the agents end all ranks and start them again.
3. `restore`: the new processes choose the newest complete state, in memory or in a checkpoint. Each takes its part, and
   compares it with the record of the live state.
4. `repeats`: the steps since then must give the losses that they gave before.

`tracking` finds the state that training changes outside the weights, `state` carries it and decides whether it is
complete, and `data` restores the position of a data loader. `global_batch` must keep its name, because the checkpoints
of Lightning name its classes.
"""
