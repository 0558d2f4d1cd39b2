"""Plain PyTorch equivalents of the strategies, without recovery, reporting or exact handling of uneven batches.

A baseline uses torch's implementation where there is one (DDP and its hooks, model averaging, FSDP2, tensor parallel,
pipelining). Otherwise it is a minimal loop with the same collectives.
"""
