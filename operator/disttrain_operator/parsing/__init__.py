"""Converts API objects into the types of the planner, and fits a status to the CRD. It is pure."""
