"""The systems that the recovery benchmarks compare. Each implements `base.System`."""
