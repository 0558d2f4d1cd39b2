"""Decides whether a state is complete, and carries it to the next process."""
