"""Runs the tests in named parts, for `make test`, `test-all` and `test-release`."""
