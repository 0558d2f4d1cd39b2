"""Reads and writes the objects that belong to a job. `apply` executes a plan's actions, and nothing here decides."""
