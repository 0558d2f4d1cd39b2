"""The cost of snapshots, kills and steps on one GPU."""

INTERVAL_FILE = "interval"
"""Has the least number of steps between two saves of the rival. It changes once the cost of a save is known."""
