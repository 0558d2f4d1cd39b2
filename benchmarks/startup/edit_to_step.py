"""`edit_to_step`: the time from editing one line to the first training step on the warm local cluster.

`disttrain run` is compared with the procedure of 0.1.0, which rebuilds the trainer image, loads it and submits a job,
and with the cheapest image that could contain the script: one layer on top of the trainer image.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.startup.samples import (
    DISTTRAIN,
    OURS,
    Sample,
    build_report,
    list_seconds,
    read_first_step,
    run_command,
    write_script,
)
from dev import access
from dev.cluster import local
from dev.cluster.command import run
from dev.cluster.images import load, storage
from dev.cluster.images.build import Buildah, image_name
from dev.cluster.node import ctr
from dev.cluster.paths import current_paths
from disttrain.sdk.run.options import DEFAULT_VOLUME
from disttrain_contract import labels

BASELINE = "rebuilt image"
ONE_LAYER = "one more layer"
ROUNDS = 5
LIMIT = 0.4
TRAINER_IMAGE = image_name("trainer")
LAYER_IMAGE = image_name("edit-to-step")
EXAMPLE = access.REPOSITORY / "examples" / "edit_to_step.py"
"""In 0.1.0, code reached the local cluster through this directory, which the trainer image contains."""


class Workflows:
    """The ways from an edited script to a job. Each method returns the log of a job that has finished.

    Args:
        directory: An empty directory for the files.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._project = directory / "project"
        self._namespace = f"bench-{uuid.uuid4().hex[:6]}"
        self._environment = access.environment()
        self._paths = current_paths()
        self._nodes = local.node_names(self._paths)
        if not self._nodes:
            raise SystemExit("this benchmark needs the local cluster: DISTTRAIN_CLUSTER=local make install")
        self._project.mkdir()
        (directory / "Dockerfile").write_text(f"FROM {TRAINER_IMAGE}\nCOPY train.py /workspace/\n")
        self._run("kubectl", "create", "namespace", self._namespace)

    def run_source(self, edit: str) -> str:
        """Upload the script with `disttrain run`."""
        write_script(self._project / "train.py", edit)
        return self._run(*DISTTRAIN, "run", "-n", self._namespace, "--image", TRAINER_IMAGE, "--", "python", "train.py")

    def rebuild_image(self, edit: str) -> str:
        """Do what `make image-load` does, and submit a job."""
        write_script(EXAMPLE, edit)
        self._load_images()
        return self._submit(edit, TRAINER_IMAGE, f"/workspace/examples/{EXAMPLE.name}")

    def add_layer(self, edit: str) -> str:
        """Build and load an image that adds only the script, and submit a job."""
        write_script(self._project / "train.py", edit)
        buildah = Buildah(self._paths)
        self._run(
            *buildah.argv, "build", "--isolation", "chroot", "--layers", "--pull-never", "--tag", LAYER_IMAGE,
            "--file", str(self._directory / "Dockerfile"), str(self._project),
        )  # fmt: skip
        for node in self._nodes:
            load.load(self._paths, node, LAYER_IMAGE, storage.read(buildah.storage, LAYER_IMAGE))
        return self._submit(edit, LAYER_IMAGE, "/workspace/train.py")

    def delete_jobs(self) -> None:
        """Delete the jobs with their pods and claims, so that each sample starts on an idle cluster."""
        self._run("kubectl", "delete", "-n", self._namespace, "disttrainjobs,pods,persistentvolumeclaims", "--all")

    def close(self) -> None:
        """Delete the namespace and the derived image, and restore the trainer image."""
        EXAMPLE.unlink(missing_ok=True)
        self._run("kubectl", "delete", "namespace", self._namespace, "--wait=false")
        run([*Buildah(self._paths).argv, "rmi", LAYER_IMAGE], check=False)
        for node in self._nodes:
            run([*ctr(self._paths, node), "images", "remove", LAYER_IMAGE], check=False)
        self._load_images()

    def _load_images(self) -> None:
        for command in ("image-build", "image-load"):
            run_command([sys.executable, "-m", "dev.cluster", command], access.REPOSITORY, self._environment)

    def _submit(self, name: str, image: str, script: str) -> str:
        spec = {"image": image, "command": ["python", script], "checkpoint": {"volume": DEFAULT_VOLUME}}
        job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": name}, "spec": spec}
        (file := self._directory / "job.json").write_text(json.dumps(job))
        self._run(*DISTTRAIN, "submit", "-n", self._namespace, "-f", str(file), "--follow")
        return self._run(*DISTTRAIN, "logs", "-n", self._namespace, name)

    def _run(self, *command: str) -> str:
        return run_command(command, self._project, self._environment)


def measure(rounds: int) -> list[Sample]:
    """Return one sample per round and workflow, after one round that fills the caches. The order rotates."""
    samples: list[Sample] = []
    with create_work_directory() as directory:
        workflows = Workflows(directory)
        arms = [(OURS, workflows.run_source), (BASELINE, workflows.rebuild_image), (ONE_LAYER, workflows.add_layer)]
        try:
            for index in range(-1, rounds):
                for arm, start in arms[index % len(arms) :] + arms[: index % len(arms)]:
                    edit = f"edit-{uuid.uuid4().hex[:6]}"
                    began = time.time()
                    seconds = read_first_step(start(edit), edit, ranks=1) - began
                    samples.append({"arm": arm, "round": index, "seconds": seconds})
                    print(f"{'warm-up' if index < 0 else f'round {index}'}, {arm}: {seconds:.2f} s", flush=True)
                    workflows.delete_jobs()
        finally:
            workflows.close()
    return [sample for sample in samples if sample["round"] >= 0]


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Compare the medians."""
    ours, baseline, layer = (statistics.median(list_seconds(samples, arm)) for arm in (OURS, BASELINE, ONE_LAYER))
    return TargetResult(
        value=ours / baseline,
        target=f"<= {LIMIT}",
        met=ours / baseline <= LIMIT,
        ours=f"{ours:.1f} s",
        baseline=f"{baseline:.1f} s (make image-load, then submit)",
        n=len(list_seconds(samples, OURS)),
        note=f"An image with only one new layer takes {layer:.1f} s (ratio {ours / layer:.2f}). Both images are "
        "loaded without a registry.",
        command="make bench NAME=edit-to-step",
    )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"only {ROUNDS} is recorded")
    rounds = parser.parse_args().rounds
    samples = measure(rounds)
    publish("edit_to_step", samples, build_report(samples), summarize(samples), is_full_run=rounds == ROUNDS)


if __name__ == "__main__":
    main()
