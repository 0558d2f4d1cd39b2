"""Keeps a training loop running when ranks fail, without knowing what it trains.

Read from the top down:

- `engine`: the work at each sync point of a `Task`. `state` defines what it needs from the task.
- `loop`: what the engine does after an error.
- `session`: the work for a framework or a script that owns its loop, which implements `client`. Its parts are `steps`,
  `copies`, `protection`, `restore`, `saving` and `status`. `script_group` creates the script's process group.
- `exchange`, `comparison`, `history`: what `steps` sends to the buddies, agrees on with all ranks, and remembers.
- `pod_memory`, `shard_buffer`, `memory_budget`: the state that outlives a rank in the memory of its agent.
- `snapshot`: rolls back and carries the state that is reachable from the model, the loss and the callbacks.
- `data`: restores and verifies the position of a data loader.
- `verifier`, `load_check`, `consistency`: compare the engine's live state with what was saved, and across replicas.
- `buddy`: copies of sharded state in the memory of other ranks.
- `coordinator`, `rng`, `rank_state`: decisions that all ranks share, and replayable randomness.
"""
