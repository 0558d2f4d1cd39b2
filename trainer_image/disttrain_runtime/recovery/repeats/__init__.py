"""Prove: the steps that a recovery repeats must give the losses and the updates that they gave before.

- `recorder` takes the inputs, the losses and the learning rates of each step without waiting for the device.
- `sample` adds some elements of the gradients and the weights, in the first steps after a snapshot.
- `history` keeps them where they outlive the process.
- `check` compares them after a restore, with `disttrain_contract.losses`.
"""
