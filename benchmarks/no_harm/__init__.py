"""Compares jobs without faults with the same scripts under torchrun. See README.md in this directory."""
