"""Runs the tests in named parts, for `make test` and `make test-all`."""
