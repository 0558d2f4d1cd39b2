"""The state that outlives a rank in the memory of its agent.

`copies` packs and unpacks the state of a training call. `pod` has the agent's files and fetches what a pod lacks.
`buddy` copies shards to another pod during training, and `exchange` does so for each rank's small state in every step.
`shard_buffer` is one copy, and `budget` decides whether the copies fit.
"""
