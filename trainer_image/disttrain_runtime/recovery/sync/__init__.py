"""What the ranks do together between two steps, and how they agree on when.

- `points`: the actions of a sync point, and their order.
- `coordinator`: chooses the step of the next one in the background.
- `lockstep`: keeps a rank from waiting for one that will not come.
- `comparison`: agrees on numbers, and finds the values in which the ranks differ.
- `stop` and `stop_save`: plan the time of a stop, and carry out that plan.
"""
