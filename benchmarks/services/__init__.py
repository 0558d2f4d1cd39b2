"""Benchmarks of a job whose bucket and token service behave as the real ones are documented to."""
