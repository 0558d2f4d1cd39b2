"""Useful steps under random faults, against torchrun and torchft. README.md describes the method."""
