"""The operator with a thousand jobs, and with one job of a thousand workers: `make bench NAME=scale`."""
