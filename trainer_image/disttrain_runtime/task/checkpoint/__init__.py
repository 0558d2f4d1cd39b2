"""The format of a `Task`'s checkpoints: safetensors files that any layout can load.

`files` turns a state into files, `restore` verifies and reads them, and `checkpoints` connects both to the
`CheckpointManager`. A rank reads only the regions that it holds (`lazy`, `slices`).
"""
