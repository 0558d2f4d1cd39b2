"""Benchmarks of disttrain; see README.md. This is a regular package so that an installed one cannot shadow it."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "tests"))  # Lets benchmarks import `support`, as the tests do.
