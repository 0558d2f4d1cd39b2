"""Passes on what happens in the pod: to the operator, the log, the job's history and TensorBoard."""
