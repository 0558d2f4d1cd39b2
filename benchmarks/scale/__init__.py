"""The operator with a thousand jobs, and with one job of a thousand workers: `make bench NAME=scale`."""

import sys

from dev.access import REPOSITORY

sys.path.insert(0, str(REPOSITORY / "tests"))  # Makes the `support` package importable.
