"""Keeps a training loop running when ranks fail, without knowing what it trains.

Read from the top down:

- `context`: `TrainingContext`, the public API. `objects`, `data_position` and `ddp` adapt a user's loop to the engine.
- `engine`: the work at each sync point of a `TrainingContext` or a `Task`. `state` defines what it needs from them.
- `session`: the same for a framework that owns its loop. `script_group` creates the script's process group again.
- `loop`: what both of them do after an error, and in which order.
- `snapshot`: rolls back and carries the state that is reachable from the model, the loss and the callbacks.
- `data`: restores and verifies the position of a data loader.
- `verifier`, `load_check`, `consistency`: compare the engine's live state with what was saved, and across replicas.
- `buddy`: recovery of sharded state from the memory of surviving ranks.
- `coordinator`, `rng`, `rank_state`: decisions that all ranks share, and replayable randomness.
"""
