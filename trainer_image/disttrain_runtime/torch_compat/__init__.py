"""The calls of private torch APIs, so that a new release of torch needs changes in one place."""
