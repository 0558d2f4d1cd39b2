"""Synchronizers, which keep replicas consistent."""
