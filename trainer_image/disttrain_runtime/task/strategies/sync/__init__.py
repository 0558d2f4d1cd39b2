"""Synchronization methods, which keep the replicas of a model in agreement. Start with `synchronizer.py`."""
