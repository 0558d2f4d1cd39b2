"""The cost of a snapshot's copy from a GPU."""
