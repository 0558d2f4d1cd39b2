"""Names of a job's child objects. They are deterministic, so creating a child is idempotent."""

MAX_JOB_NAME = 52
"""A pod is named `{job}-{index}`, and a host name has at most 63 characters. This leaves room for the suffix."""

CONTAINER = "trainer"
INIT_CONTAINER = "install-disttrain"
TOKEN_AUDIENCE = "disttrain.dev/operator"
STREAM_PATH = "/v1/stream"
UPLOAD_INDEX = 9999
"""The worker index of the pod that stores `spec.outputs`. No worker or standby has one that high."""


def pod_name(job: str, worker_index: int) -> str:
    """Return the name of a worker pod, for example `mnist-2` for worker 2 of job `mnist`."""
    return f"{job}-upload" if worker_index == UPLOAD_INDEX else f"{job}-{worker_index}"


def service_name(job: str) -> str:
    """Return the name of the headless Service that gives the pods their DNS names."""
    return job


def claim_name(job: str) -> str:
    """Return the name of the PersistentVolumeClaim created for `spec.checkpoint.volume.size`."""
    return f"{job}-checkpoints"
