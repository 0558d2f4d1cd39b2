"""Runs the tests in named parts, for `make test`, `make test-integration` and `make test-all`."""
