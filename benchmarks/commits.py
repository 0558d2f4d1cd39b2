"""Who has committed what, as the manifests on a job's volume say it, and what becomes of a commit that comes too late.

The status names the newest commit only: what a process of an older incarnation does behind its back is seen here. Both scripts run in a
worker of the job (`python -c SCRIPT JOB_DIR …`), where the volume is.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise

READ = """
import json, sys
from pathlib import Path
for manifest in Path(sys.argv[1], "checkpoints").glob("step-*/manifest.json"):
    said = json.loads(manifest.read_text())
    print(json.dumps([manifest.stat().st_mtime, said["step"], said["incarnation"], said["digest"]]))
"""
"""A line for each checkpoint. `checkpoint.keep` must be large enough for all."""
OWNER = """
import sys
from pathlib import Path
print(Path(sys.argv[1], "fence.json").read_text())
"""
"""Who may commit now, with the mark of its process."""
LATE = """
import json, sys
from pathlib import Path
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import decode
from disttrain_runtime.checkpoint.snapshot import Snapshot, SnapshotFile
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata
from disttrain_runtime.checkpoint.writer import write_checkpoint
from disttrain_runtime.errors import FencedError

job_dir, old = Path(sys.argv[1]), json.loads(sys.argv[2])
volume, owner = Volume(job_dir), json.loads((job_dir / "fence.json").read_text())
if owner["claimant"] == old["claimant"]:
    print("not tried: the process that led then leads now")
    sys.exit()
m, _ = decode((volume.path(volume.steps()[0]) / "manifest.json").read_bytes())
metadata = CheckpointMetadata(
    job=m.job, step=m.step, world_size=m.world_size, epoch=m.epoch, position=m.position, sampling=m.sampling, fingerprint=m.fingerprint
)
fence = Fence(job_dir, FenceHolder(old["job_uid"], old["incarnation"]), old["claimant"])
try:
    write_checkpoint(volume, fence, Snapshot({"structure.json": SnapshotFile(b"{}")}), metadata)
except FencedError as error:
    print("refused:", error)
else:
    print("COMMITTED")
"""
"""What the writer of that earlier owner (the second argument: what OWNER has printed) does when it comes back: save the newest step, by
the same code and with the same mark."""


@dataclass(frozen=True, slots=True, order=True)
class Commit:
    """One checkpoint on the volume, in the order of time."""

    at: float
    step: int
    incarnation: int
    digest: str


def read(printed: str) -> list[Commit]:
    """What READ has printed, oldest first."""
    return sorted(Commit(*json.loads(line)) for line in printed.splitlines())


def late(commits: Iterable[Commit]) -> Iterator[str]:
    """Commits of an incarnation behind those of a newer one."""
    for before, after in pairwise(sorted(commits)):
        if after.incarnation < before.incarnation:
            yield f"step {after.step} was committed by incarnation {after.incarnation} after step {before.step} by {before.incarnation}"
