"""Fault injection for running jobs."""
