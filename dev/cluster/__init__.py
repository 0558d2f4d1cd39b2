"""Runs a real Kubernetes cluster on a Linux machine without Docker, and builds and loads the project's images.

`cli` has the commands (`python -m dev.cluster --help`). `provider` selects between the `local` cluster, a `kind`
cluster and an `external` one. The local cluster consists of ordinary processes (`components`) in network namespaces
(`network`). See docs/development/testing.md.
"""
