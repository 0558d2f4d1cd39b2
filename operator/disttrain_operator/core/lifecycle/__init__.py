"""Takes a job from its queue to its end: it waits, gets its pods, is suspended, succeeds or fails."""
