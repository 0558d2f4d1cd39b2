"""Runs the tests in named parts, for `make test`, `test-integration`, `test-all` and `test-release`."""
