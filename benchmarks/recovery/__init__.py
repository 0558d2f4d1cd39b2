"""Benchmarks of failure detection and recovery. See README.md."""
