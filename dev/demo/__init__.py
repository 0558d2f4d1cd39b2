"""The demo: trains a job on a real cluster, kills one of its workers and reports the recovery."""
