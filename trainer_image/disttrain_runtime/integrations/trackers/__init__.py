"""Lets a restarted rank continue the runs that it had in experiment trackers.

The function with which each tracker starts a run is wrapped, so this works alike for frameworks and for a script's own
calls. `runs` decides which run is continued, and `mlflow`, `wandb` and `tensorboard` apply that to their library.
"""
