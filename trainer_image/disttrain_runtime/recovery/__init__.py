"""Keeps a training loop running when ranks fail, without knowing what it trains.

Read from the top down:

- `context`: `TrainingContext`, the public API. `objects`, `data_position` and `ddp` adapt a user's loop to the engine.
- `engine`: the retry loop and the work at each sync point. `state` defines what it needs from its client.
- `runtime`: this process as a rank. It forms and aborts process groups, and talks to the agent through `control`.
- `state_transfer` and `buddy`: recovery of replicated and of sharded state from the memory of surviving ranks.
- `coordinator`, `consistency`, `rng`: decisions that all ranks share, replica checks, and replayable randomness.
- `heartbeat`, `liveness`, `outages`: also used by the agent, and therefore free of torch.

This package never imports `trainer` or `strategies`.
"""
