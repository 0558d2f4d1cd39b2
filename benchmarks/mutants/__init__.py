"""Random mutants of the planner, and whether its unit tests notice them."""
