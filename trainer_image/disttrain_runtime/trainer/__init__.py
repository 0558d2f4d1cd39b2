"""The training loop that runs a Task."""
