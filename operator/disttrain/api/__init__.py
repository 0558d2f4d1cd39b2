"""Pydantic models of the DistTrainJob API. The CRD and its `kubectl explain` text are generated from them."""

from disttrain.api.job import DistTrainJob, to_wire
from disttrain.api.spec import DistTrainJobSpec
from disttrain.api.status import DistTrainJobStatus

__all__ = ["DistTrainJob", "DistTrainJobSpec", "DistTrainJobStatus", "to_wire"]
