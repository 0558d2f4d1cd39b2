"""Derives what users read in the status: the conditions, the warnings and the goodput."""
