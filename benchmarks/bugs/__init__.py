"""Counts the starts and the new pods that a bug in a script costs."""
