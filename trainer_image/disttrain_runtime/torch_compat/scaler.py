"""The private names of a `GradScaler`."""

GROWTH_TRACKER = "_growth_tracker"
"""The key in the state dict that counts the steps since the scale last changed."""
