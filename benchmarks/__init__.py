"""Benchmarks of disttrain; see README.md. This is a regular package so that an installed one cannot shadow it."""
