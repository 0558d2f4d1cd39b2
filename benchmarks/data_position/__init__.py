"""Benchmarks of a recovery late in an epoch."""
