"""The Python SDK for DistTrainJobs, used by scripts, notebooks and the CLI.

Example:
    from disttrain.sdk import Client

    client = Client.connect()
    client.submit(job)
    finished = client.wait("mnist", until=lambda job: job.finished)
"""

from disttrain.sdk.client import Client, Submitted
from disttrain.sdk.errors import (
    BadInput,
    Busy,
    Conflict,
    DisttrainError,
    FieldError,
    Invalid,
    NoCluster,
    NotAllowed,
    NotFound,
    Refused,
    TimedOut,
    Unreachable,
)
from disttrain.sdk.job import Event, Job, Worker
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.updates import EventOccurred, JobDeleted, JobUpdated, Tick, Update

__all__ = [
    "BadInput", "Busy", "Client", "Conflict", "DisttrainError", "Event", "EventOccurred", "FieldError", "Invalid",
    "Job", "JobDeleted", "JobUpdated", "LogLine", "NoCluster", "NotAllowed", "NotFound", "Refused", "Submitted", "Tick",
    "TimedOut", "Unreachable", "Update", "Worker",
]  # fmt: skip
