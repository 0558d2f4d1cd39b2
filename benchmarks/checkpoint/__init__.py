"""The benchmark of checkpoint integrity."""
