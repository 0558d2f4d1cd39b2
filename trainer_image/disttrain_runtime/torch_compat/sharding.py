"""The internals of FSDP2 and DTensor with which a `Task` is sharded. They need a recent torch."""

from torch._C._distributed_c10d import _create_work_from_future as create_work_from_future
from torch.distributed._composable_state import _module_state_mapping as module_state_mapping
from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter
from torch.distributed.tensor.placement_types import _StridedShard as StridedShard

__all__ = ["ReduceScatter", "StridedShard", "create_work_from_future", "module_state_mapping"]
