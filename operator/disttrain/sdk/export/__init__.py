"""Turns a checkpoint into a folder that `from_pretrained` loads.

- `sources` finds checkpoints on this machine or on a job's volume, and fetches the files that are needed.
- `contents` decides which files the folder has, and produces their bytes one tensor at a time.
- `conversion` joins the shards of FSDP or DeepSpeed. Nothing else needs torch.
- `exporter` chooses the checkpoint and writes the folder.
"""

from disttrain.sdk.export.exporter import Exported, export_model
from disttrain.sdk.export.sources import FolderSource, VolumeSource

__all__ = ["Exported", "FolderSource", "VolumeSource", "export_model"]
