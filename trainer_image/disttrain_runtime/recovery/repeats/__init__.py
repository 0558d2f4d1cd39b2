"""Prove: the steps that a recovery repeats must give the losses that they gave before.

- `recorder` takes the losses and the learning rates of each step without waiting for the device.
- `history` keeps them where they outlive the process.
- `check` compares them after a restore, with `disttrain_contract.losses`.
"""
