"""The operator is upgraded, and rolled back, in the middle of a recovery: two versions of it on one job, one after the other."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest
from dev.cluster.paths import current_paths
from dev.cluster.toolchain import read_linked_version
from dev.cluster.versions import PREBUILT_VERSION

from support.harness.apiserver import REPOSITORY
from support.harness.operator_process import OperatorProcess
from support.harness.operator_stage import Stage

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]

PREVIOUS = "647bbbdec24198337fab00257bf0f621f7b2d96c"
OLDEST = "d165d53e0585c43ded1e49c4b4339f17b2136d65"
"""This version has no node scores, no goodput breakdown and no planned drills, and it writes a different status."""


@pytest.fixture(scope="module", params=[PREVIOUS, OLDEST], ids=["previous", "oldest"])
def older(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the operator's code at an earlier commit."""
    commit = request.param
    if commit == OLDEST and read_linked_version(current_paths()) == PREBUILT_VERSION:
        pytest.skip("this version needs streaming lists, which the prebuilt etcd lacks; make test-release runs it")
    packed = subprocess.run(
        ["git", "-C", str(REPOSITORY), "archive", commit, "operator", "trainer_image"], capture_output=True, check=False
    )
    if packed.returncode:
        pytest.skip(f"the history does not reach back to {commit[:8]}: git fetch --unshallow")
    folder = tmp_path_factory.mktemp("older")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder


async def replaced(stage: Stage, code: Path) -> None:
    """The operator that leads is gone at once, and one of this version leads."""
    if stage.operators:
        stage.operators.pop().end()
    made = OperatorProcess(stage.server, stage.folder, code=code)
    stage.operators.append(made)
    assert await stage.led() is made, made.log.read_text()


async def test_an_upgrade_and_a_roll_back_in_the_middle_of_a_recovery_charge_nothing_twice(
    stage: Stage, older: Path
) -> None:
    await replaced(stage, older)
    agents = await stage.running("mnist")
    uids = {pod["metadata"]["uid"] for pod in await stage.player.pods("mnist")}
    for incarnation, follows in ((1, REPOSITORY), (2, older)):
        stage.fails(agents[incarnation % 2], incarnation)

        async def written(beyond: int = incarnation) -> bool:
            return int((await stage.player.job("mnist"))["status"]["incarnation"]) > beyond

        await stage.player.until(written)
        await replaced(stage, follows)
        await stage.formed("mnist", agents, incarnation + 1)
    status = (await stage.player.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 2, 2), "each once"
    assert {pod["metadata"]["uid"] for pod in await stage.player.pods("mnist")} == uids
