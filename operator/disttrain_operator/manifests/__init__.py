"""Builds the objects that the operator writes to Kubernetes: pods, the Service, the claim, events and the status.

Like `core`, the package is pure. It takes the planner's dataclasses and returns plain dicts with the API's field names.
"""
