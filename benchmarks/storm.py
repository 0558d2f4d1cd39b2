"""A storm of random faults on the real cluster: `make bench-storm [SECONDS=600] [SEED=…]`. Does the result change by one bit?

Two jobs with the same spec train, one after the other: one in a storm of killed and stopped ranks, killed, evicted and cut-off
pods, killed operators and full disks, one in quiet. In the end every file of the two last checkpoints must have the same digest.
Exit code 0 only then, and only if the storm lasted. Writes storm.json, .md and .png; the seed is printed, and makes the same storm again.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from dev.access import environment, run
from dev.cluster.progress import print_line, step

from benchmarks import report
from disttrain.api.status import DrillResult
from disttrain.sdk import Client, errors
from disttrain.sdk.drill.state import POD_FAULTS, DrillOptions
from disttrain_contract.drill import RANK_FAULTS, Fault

NAMESPACE = "bench-storm"
WORKERS = 3
WEIGHTS = {
    Fault.KILL_RANK: 6, Fault.STOP_RANK: 3, Fault.KILL_POD: 4, Fault.EVICT: 2, Fault.KILL_OPERATOR: 2, Fault.FILL_DISK: 2,
    Fault.PARTITION: 2,
}  # fmt: skip
PAUSES = (0.0, 0.5, 2.0, 6.0)
"""Seconds from a recovery to the next fault: at once, too, when spares and standbys are not there again yet."""
PATIENCE = 180.0
"""The storm has failed when a job takes longer to recover."""
FULL_SECONDS = 20.0
"""A disk stays full for so long: several checkpoints come due meanwhile."""
QUIET_PATIENCE = 3600.0
STEPS_PER_EPOCH = 15
STEPS_PER_SECOND = 40
"""Of the storm, so that training outlasts it: in quiet two cores make 57, in the last storm they made 20."""


def main() -> int:
    """0 when nothing was lost."""
    options = argparse.ArgumentParser(prog="python -m benchmarks.storm", description=__doc__)
    options.add_argument("--seconds", type=float, default=600.0)
    options.add_argument("--seed", type=int, default=None)
    options.add_argument("--steps", type=int, help=f"of the training; by default {STEPS_PER_SECOND} a second of storm")
    options.add_argument("--standby", type=int, default=0)
    chosen = options.parse_args()
    seed = chosen.seed if chosen.seed is not None else random.SystemRandom().randrange(1_000_000)
    steps = chosen.steps or round(chosen.seconds * STEPS_PER_SECOND)
    again = f"python -m benchmarks.storm --seed {seed} --seconds {chosen.seconds:g} --steps {steps}"
    print_line(f"seed {seed}: `{again}` makes this storm again")
    env = environment()
    os.environ["KUBECONFIG"] = env["KUBECONFIG"]
    prepare(env)
    client = Client.connect(kubeconfig=env["KUBECONFIG"], namespace=NAMESPACE)
    client.submit(manifest("stormy", steps, chosen.standby))
    with step("stormy: the first checkpoint"):  # before it nobody would notice that the disk is full
        client.wait("stormy", until=lambda j: j.finished or j.is_condition_true("Checkpointed"), timeout=QUIET_PATIENCE)
    began = time.monotonic()
    faults = list(storm(client, random.Random(seed), chosen.seconds))
    lasted = time.monotonic() - began
    stormy = finish(client, "stormy")
    client.submit(manifest("quiet", steps, 0))
    quiet = finish(client, "quiet")
    found = {"seed": seed, "seconds": chosen.seconds, "lasted": lasted, "steps": steps, "faults": faults,
             "files": compare(env), "stormy": stormy, "quiet": quiet}  # fmt: skip
    report.write("storm", found, shown(found))
    return tell(found)


def prepare(env: dict[str, str]) -> None:
    """An empty namespace: a job of the same name would go on from an earlier one."""
    run(["kubectl", "delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=180s"], env, quiet=True)
    run(["kubectl", "create", "namespace", NAMESPACE], env, quiet=True)


def manifest(name: str, steps: int, standby: int) -> dict[str, Any]:
    """The demo's job, longer, on a volume of its own that can be filled without harm to others."""
    volume = {"size": "64Mi", "storageClassName": "disttrain-sized"}
    return {
        "apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {
            "image": "docker.io/disttrain/trainer:dev", "entrypoint": "digits.task:build",
            "args": ["--epochs", str(-(-steps // STEPS_PER_EPOCH))], "workers": WORKERS, "standby": standby,
            "checkpoint": {"volume": volume, "everySteps": 50, "keep": 3},
            "recovery": {"budget": {"failures": 100, "windowSeconds": 86400}},
        },
    }  # fmt: skip


def storm(client: Client, chance: random.Random, seconds: float) -> Iterator[dict[str, Any]]:
    """Fault after fault until the time is over; what each of them did."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        order = drawn(chance)
        fault, pause = order.fault, chance.choice(PAUSES)
        with step(
            f"{fault} {'' if order.rank is None else order.rank}{'' if order.worker is None else order.worker}"
        ) as current:
            try:
                (result,) = client.drill("stormy", order)
            except errors.DisttrainError as problem:
                if (job := client.get("stormy")).finished:
                    left = end - time.monotonic()
                    print_line(f"the job ended ({job.state}) {left:.0f} s before the storm: give it more --steps")
                    return
                current.note = f"could not be made: {problem}"
                yield {"fault": fault, "made": False, "why": str(problem)}
                continue
            current.note = _note(result)
            yield {
                "fault": fault, "made": True, "where": result.where, "step": result.step, "class": result.failure_class,
                "recovered": result.recovered, "seconds": result.recover_seconds, "source": result.source,
                "lost_steps": result.lost_steps,
            }  # fmt: skip
            if not result.recovered:
                raise SystemExit(f"the job did not recover from {fault} in {PATIENCE:g} s")
        time.sleep(pause)


def drawn(chance: random.Random) -> DrillOptions:
    """The next fault, and whom it hits."""
    fault, place = chance.choices(list(WEIGHTS), WEIGHTS.values())[0], chance.randrange(WORKERS)
    return DrillOptions(
        fault=fault, rank=place if fault in RANK_FAULTS else None, worker=place if fault in POD_FAULTS else None, timeout=PATIENCE,
        seconds=FULL_SECONDS,
    )  # fmt: skip


def _note(result: DrillResult) -> str:
    seconds = "" if result.recover_seconds is None else f"{result.recover_seconds:.2f} s"
    return " ".join(filter(None, (result.where, seconds, result.source or "")))


def finish(client: Client, name: str) -> dict[str, Any]:
    """Wait for the end; what the status says then."""
    with step(f"{name}: the rest in quiet") as current:
        job = client.wait(name, until=lambda j: j.finished, timeout=QUIET_PATIENCE)
        if job is None or not job.succeeded:
            raise SystemExit(f"{name} did not succeed: {job.state if job else 'it is gone'}")
        current.note = f"step {job.status.progress.step if job.status.progress else '?'}"
    return job.status.model_dump(mode="json", by_alias=True, exclude_none=True)


READER = """
import json, pathlib
for job in ("stormy", "quiet"):
    found = pathlib.Path("/" + job, job, "checkpoints").glob("step-*/manifest.json")
    print(json.dumps({f["name"]: f["sha256"] for f in json.loads(max(found).read_text())["files"]}))
"""


def compare(env: dict[str, str]) -> dict[str, dict[str, str]]:
    """The digests of both last checkpoints, read by a pod that mounts both volumes."""
    pod = {
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reader", "namespace": NAMESPACE},
        "spec": {
            "restartPolicy": "Never",
            "containers": [{
                "name": "reader", "image": "docker.io/disttrain/trainer:dev", "command": ["python", "-c", READER],
                "volumeMounts": [{"name": n, "mountPath": f"/{n}", "readOnly": True} for n in ("stormy", "quiet")],
            }],
            "volumes": [
                {"name": n, "persistentVolumeClaim": {"claimName": f"{n}-checkpoints"}} for n in ("stormy", "quiet")
            ],
        },
    }  # fmt: skip
    subprocess.run(
        ["kubectl", "apply", "-f", "-"], env=env, input=json.dumps(pod), text=True, check=True, capture_output=True
    )
    kubectl = ["kubectl", "--namespace", NAMESPACE]
    subprocess.run(
        [*kubectl, "wait", "pod/reader", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=120s"],
        env=env, check=True, capture_output=True,
    )  # fmt: skip
    said = subprocess.run([*kubectl, "logs", "reader"], env=env, check=True, capture_output=True, text=True).stdout
    stormy, quiet = (json.loads(line) for line in said.splitlines())
    return {"stormy": stormy, "quiet": quiet}


def shown(found: dict[str, Any]) -> report.Shown:
    """By fault."""
    groups: dict[str, list[float]] = {}
    rows: list[tuple[object, ...]] = []
    for fault in sorted({str(f["fault"]) for f in found["faults"]}):
        all_of_it = [f for f in found["faults"] if f["fault"] == fault]
        made = [f for f in all_of_it if f["made"]]
        if times := [f["seconds"] for f in made if f["seconds"] is not None]:
            groups[fault] = times
        figures = (f"{statistics.median(times):.2f} s", f"{max(times):.2f} s") if times else ("", "")
        rows.append((fault, len(made), len(all_of_it) - len(made), *figures, sum(f["lost_steps"] or 0 for f in made)))
    return report.Shown(
        columns=("fault", "made", "refused", "median recovery", "longest", "steps lost"),
        rows=rows, groups=groups, label="seconds from the notice to the first new step", scale="log",
    )  # fmt: skip


def tell(found: dict[str, Any]) -> int:
    """The table, and the verdict."""
    print(report.table(shown(found)))
    stormy, files = found["stormy"], found["files"]
    made = sum(f["made"] for f in found["faults"])
    print_line(f"{made} faults, {stormy['recovery']['count']} recoveries, goodput {stormy['goodput']['ratio']:.2f}")
    same, whole = files["stormy"] == files["quiet"], found["lasted"] >= found["seconds"]
    print_line("every file of the last checkpoint has the same digest" if same else f"THE RESULT DIFFERS: {files}")
    if not whole:
        print_line(f"the storm lasted {found['lasted']:.0f} s only")
    return 0 if same and whole else 1


if __name__ == "__main__":
    raise SystemExit(main())
