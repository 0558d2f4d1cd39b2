"""The classes of `torch.distributed`, from the module that has their type stubs."""

from torch._C._distributed_c10d import GradBucket, HashStore, PrefixStore, ProcessGroupGloo, Store, TCPStore

__all__ = ["GradBucket", "HashStore", "PrefixStore", "ProcessGroupGloo", "Store", "TCPStore"]
