"""Benchmarks of `disttrain_runtime.protect`."""
