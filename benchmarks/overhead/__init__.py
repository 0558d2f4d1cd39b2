"""Measures what disttrain costs a job without faults, for each of its four clients."""
