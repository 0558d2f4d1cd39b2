"""Pipeline parallelism on top of `torch.distributed.pipelining`.

`plan` is the entry point. It partitions the model's layers into virtual stages, which are ranges of consecutive layers.
Each pipeline rank runs one virtual stage, or two with an interleaved schedule. `layers` finds the layers, `trace` finds
the values that flow between them, and `segment` runs a range of them.
"""
