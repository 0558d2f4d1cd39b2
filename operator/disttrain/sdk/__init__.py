"""The Python SDK for DistTrainJobs, used by scripts, notebooks and the CLI.

Example:
    from disttrain.sdk import Client

    client = Client()
    name = client.train(train, workers=2, packages=["transformers"])
    client.wait_for_job_status(name)
    client.download(name, "model", "model")
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from disttrain.sdk.bucket import Bucket
from disttrain.sdk.client import Client, StartedRun
from disttrain.sdk.cluster import Submitted
from disttrain.sdk.errors import (
    BadInput,
    Busy,
    Conflict,
    DigestMismatch,
    DisttrainError,
    FieldError,
    Invalid,
    JobFailed,
    NoCluster,
    NoSuchFile,
    NotAllowed,
    NotFound,
    PickleNotAllowed,
    Refused,
    TimedOut,
    Unreachable,
    VolumeError,
)
from disttrain.sdk.job import Event, Job
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.run.options import JobOptions
from disttrain.sdk.updates import EventOccurred, JobDeleted, JobUpdated, Tick, Update

if TYPE_CHECKING:
    from disttrain.sdk.export import Exported
    from disttrain.sdk.inspection import JobStacks, StackGroup
    from disttrain.sdk.volume.checkpoints import CheckpointInfo
    from disttrain.sdk.volume.download import Downloaded
    from disttrain.sdk.volume.files import FileInfo, JobFiles
    from disttrain.sdk.volume.upload import Uploaded

__all__ = [
    "BadInput",
    "Bucket",
    "Busy",
    "CheckpointInfo",
    "Client",
    "Conflict",
    "DigestMismatch",
    "DisttrainError",
    "Downloaded",
    "Event",
    "EventOccurred",
    "Exported",
    "FieldError",
    "FileInfo",
    "Invalid",
    "Job",
    "JobDeleted",
    "JobFailed",
    "JobFiles",
    "JobOptions",
    "JobStacks",
    "JobUpdated",
    "LogLine",
    "NoCluster",
    "NoSuchFile",
    "NotAllowed",
    "NotFound",
    "PickleNotAllowed",
    "Refused",
    "StackGroup",
    "StartedRun",
    "Submitted",
    "Tick",
    "TimedOut",
    "Unreachable",
    "Update",
    "Uploaded",
    "VolumeError",
]


def __getattr__(name: str) -> Any:
    """Import the classes for a job's files and stacks on first use, because most commands do not need them."""
    if name == "Exported":
        return import_module("disttrain.sdk.export").Exported
    if name == "Uploaded":
        return import_module("disttrain.sdk.volume.upload").Uploaded
    if name in ("JobStacks", "StackGroup"):
        return getattr(import_module("disttrain.sdk.inspection"), name)
    if name not in ("CheckpointInfo", "Downloaded", "FileInfo", "JobFiles"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("disttrain.sdk.volume.files"), name)
