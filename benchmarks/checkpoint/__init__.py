"""Benchmarks of checkpoint speed and integrity."""
