"""Runs the examples for four libraries' trainers with a kill and a stop, and without them under torchrun."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from dev.access import REPOSITORY
from dev.overlays import ensure_overlay
from support.harness.local_run import SCRIPTS, WAIT_SECONDS, LocalRun, build_environment, find_condition

LIBRARIES = {"keras": "trainers", "fastai": "trainers", "ignite": "trainers", "composer": "composer"}
"""The overlay of each library."""
EXAMPLES = REPOSITORY / "examples/trainers"
EPOCHS, STEPS = 6, 72
SNAPSHOT_STEPS, KILLED_STEP, RESTORED_STEP = 5, 34, 30
"""An epoch has 12 steps, so the kill and the snapshot before it are inside the third one."""
STOPPED_STEP = 52


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """One job with a kill and a stop, and its control under torchrun.

    Attributes:
        passes: The backward passes of rank zero in each start.
        exact: The status, the reason and the message of RecoveryExact.
    """

    library: str
    digest: str
    control_digest: str
    passes: list[int]
    exact: str
    recoverable: str

    @property
    def exact_faults(self) -> int:
        """After how many of the two faults the job has continued from the snapshot's step to the control's weights."""
        if self.digest != self.control_digest or len(self.passes) != 3 or self.passes[0] != KILLED_STEP - 1:
            return 0
        # A stop repeats two steps. The passes after the kill add up only if both starts began at the right step.
        is_stop_inside = STOPPED_STEP <= RESTORED_STEP + self.passes[1] < STEPS
        return 2 * (is_stop_inside and RESTORED_STEP + sum(self.passes[1:]) == STEPS + 2)


def count_added_lines(library: str) -> int:
    """Return the lines of code between the marks of an example, as its formatter has laid them out."""
    text = (EXAMPLES / f"with_{library}.py").read_text()
    added = "".join(re.findall(r"# disttrain\n(.*?) *# end\n", text, flags=re.DOTALL)).splitlines()
    return sum(not line.strip().startswith(('"""', "#")) for line in added if line.strip())


def _find_digest(output: str) -> str:
    return "".join(re.findall(r"weights sha256:(\w+)", output)[-1:])


def run_example(library: str, folder: Path) -> Outcome:
    """Run an example on two ranks under torchrun, and as a job that has a kill and then a stop."""
    script = str(EXAMPLES / f"with_{library}.py")
    path = os.pathsep.join([build_environment()["PYTHONPATH"], str(ensure_overlay(LIBRARIES[library]))])
    variables = {"PYTHONPATH": path, "EPOCHS": str(EPOCHS)}
    folder.mkdir(parents=True, exist_ok=True)
    control = subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", script],
        env=build_environment({**variables, "NODE_RANK": "0"}), cwd=folder, capture_output=True, text=True,
        timeout=WAIT_SECONDS, check=False,
    )  # fmt: skip
    if not _find_digest(control.stdout):
        raise RuntimeError(f"{script} has failed under torchrun:\n{control.stderr[-3000:]}")
    faults = [str(SCRIPTS / "with_kill_and_stop.py"), str(KILLED_STEP), str(STOPPED_STEP - RESTORED_STEP)]
    with LocalRun(folder, ["python", *faults, script], workers=2, env=variables, snapshot_steps=SNAPSHOT_STEPS) as run:
        job = run.wait(2 * WAIT_SECONDS)
    passes = Counter(re.findall(r"start (\d+) has made pass", run.log))
    exact, recoverable = (find_condition(job, kind) for kind in ("RecoveryExact", "Recoverable"))
    return Outcome(
        library=library,
        digest=_find_digest(run.log),
        control_digest=_find_digest(control.stdout),
        passes=list(passes.values()),
        exact=f"{exact.get('status')}: {exact.get('message')}",
        recoverable=f"{recoverable.get('status')}: {recoverable.get('message')}",
    )
