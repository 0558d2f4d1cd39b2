"""Runs the planner against simulated faults whose cause is known, but hidden from it."""
