"""Copies of checkpoints in remote storage."""
