"""Tests the live state while training runs. The comparison of repeated steps belongs to `repeats`.

- `review`: tests before any failure that a recovery would work.
- `weights`: whether the weights are finite, equal on their replicas, and still changing.
- `resize_proof` and `resize_evidence`: measure the updates after a resize, and judge them.
"""
