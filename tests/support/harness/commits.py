"""Inspect the commits on a job's volume, for the partition benchmark.

The job status shows only the latest commit, so a write by a process of an older incarnation is visible only on the
volume. The scripts run inside a worker pod, where the volume is mounted: `python -c SCRIPT JOB_DIR ...`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise

LIST_COMMITS_SCRIPT = """
import json, sys
from pathlib import Path
for manifest in Path(sys.argv[1], "checkpoints").glob("step-*/manifest.json"):
    fields = json.loads(manifest.read_text())
    print(json.dumps([manifest.stat().st_mtime, fields["step"], fields["incarnation"], fields["digest"]]))
"""
"""Prints one line per checkpoint. `checkpoint.keep` must be large enough to retain all of them."""
READ_FENCE_SCRIPT = """
import sys
from pathlib import Path
print(Path(sys.argv[1], "fence.json").read_text())
"""
"""Prints the fence, which identifies the process that may commit."""
STALE_COMMIT_SCRIPT = """
import json, shutil, sys
from pathlib import Path
from disttrain_runtime.checkpoint.commit import commit_draft
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import decode
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import FencedError

job_dir, old = Path(sys.argv[1]), json.loads(sys.argv[2])
volume, owner = Volume(job_dir), json.loads((job_dir / "fence.json").read_text())
if owner["claimant"] == old["claimant"]:
    print("not tried: the fence holder has not changed")
    sys.exit()
m, _ = decode((volume.path(volume.steps()[0]) / "manifest.json").read_bytes())
fence = Fence(job_dir, FenceHolder(old["job_uid"], old["incarnation"]), old["claimant"])
draft = shutil.copytree(volume.path(m.step), volume.create_draft(m.step), dirs_exist_ok=True)
try:
    commit_draft(volume, fence, draft, m)
except FencedError as error:
    print("refused:", error)
else:
    print("COMMITTED")
volume.try_discard(draft)
"""
"""Tries to commit the latest step as a former fence holder. The second argument is that holder's fence."""


@dataclass(frozen=True, slots=True, order=True)
class Commit:
    """A checkpoint on the volume. Commits sort by modification time."""

    at: float
    step: int
    incarnation: int
    digest: str


def parse_commits(output: str) -> list[Commit]:
    """Parse the output of `LIST_COMMITS_SCRIPT`, oldest commit first."""
    return sorted(Commit(*json.loads(line)) for line in output.splitlines())


def find_late_commits(commits: Iterable[Commit]) -> Iterator[str]:
    """Describe each commit that an older incarnation made after a newer one had committed."""
    for before, after in pairwise(sorted(commits)):
        if after.incarnation < before.incarnation:
            yield (
                f"step {after.step} was committed by incarnation {after.incarnation} "
                f"after step {before.step} by {before.incarnation}"
            )
