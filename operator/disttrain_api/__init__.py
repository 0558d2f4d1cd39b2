"""Pydantic models of the DistTrainJob API. The CRD and its `kubectl explain` text are generated from them."""

from disttrain_api.job import DistTrainJob, to_wire
from disttrain_api.spec import DistTrainJobSpec
from disttrain_api.status import DistTrainJobStatus

__all__ = ["DistTrainJob", "DistTrainJobSpec", "DistTrainJobStatus", "to_wire"]
