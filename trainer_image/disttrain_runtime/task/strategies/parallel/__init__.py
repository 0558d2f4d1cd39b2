"""Parallel plans, which spread one replica of a model over ranks. Start with `plan.py` and `shard.py`."""
