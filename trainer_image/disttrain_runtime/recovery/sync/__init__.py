"""What the ranks do together between two steps, and how they agree on when.

- `points`, `actions`: choose the actions of a sync point, and carry them out.
- `coordinator`: keeps the requests of a rank, and chooses their step in the background.
- `lockstep`: keeps a rank from waiting for one that will not come.
- `comparison`: agrees on numbers, and finds the values in which the ranks differ.
- `stop` and `stopper`: plan the time of a stop, and carry out that plan.
"""
