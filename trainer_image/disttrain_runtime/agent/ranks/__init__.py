"""Owns the pod's rank processes, and the memory in which their snapshots outlive them."""
