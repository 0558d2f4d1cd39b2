"""Generates reproducible jobs and runtimes, valid and invalid, by mutating the examples.

A mutation sets a field of the CRD to a value that fits its schema, or replaces any value with a hostile one. Many land
in pod templates, which reach the operator unchecked.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator
from functools import cache
from typing import Any

import yaml

from disttrain_api.crd import structural
from disttrain_api.spec import DistTrainJobSpec
from disttrain_contract import labels
from support.documentation import ROOT

Raw = dict[str, Any]

RUNTIMES = 100
"""The number of runtime names that jobs refer to."""
MAX_PODS = 3
"""The limit on valid values of `workers` and `standby`, which bounds the time that the API server needs."""
STRINGS = (
    "", " ", "a", "0", "-1", "1Gi", "500m", "1e400", "0.5", "NaN", "true", "auto", "trainer",
    "checkpoints", "token", "disttrain", "RANK", "DISTTRAIN_JOB_DIR", "/", "/tmp", "/dev/shm", "/checkpoints",
    "../..", "$(A)", "$(", "'", "a b", "a\nb", "\x00", "é😀", "{0}%s", "torchrun", "--nproc-per-node=0", "Always",
    "nvidia.com/gpu", "x" * 300, "y" * 40_000,
)  # fmt: skip
NUMBERS = (0, 1, 2, 3, -1, 0.5, 60, 65536, 2**31 - 1, 2**31, 2**63 - 1, 1e30)
POD_FIELDS = (
    "activeDeadlineSeconds", "affinity", "automountServiceAccountToken", "containers", "dnsPolicy",
    "ephemeralContainers", "hostNetwork", "hostPID", "hostname", "imagePullSecrets", "initContainers", "nodeName",
    "nodeSelector", "overhead", "priority", "priorityClassName", "resources", "restartPolicy", "schedulingGates",
    "securityContext", "serviceAccountName", "terminationGracePeriodSeconds", "tolerations", "volumes", "args",
    "command", "env", "envFrom", "name", "image", "ports", "volumeMounts", "mountPath", "limits", "requests",
    "memory", "runAsUser", "capabilities", "add", "labels", "annotations", "metadata", "spec", "value", "valueFrom",
    "hostPath", "podAffinity", "nodeAffinity",
)  # fmt: skip
PLAIN_TEMPLATE = {
    "metadata": {"labels": {"team": "a"}},
    "spec": {
        "securityContext": {"runAsUser": 1234},
        "tolerations": [{"operator": "Exists"}],
        "containers": [
            {
                "name": "trainer",
                "image": "trainer:1",
                "env": [{"name": "A", "value": "1"}],
                "resources": {"limits": {"cpu": 0.5, "memory": "1Gi"}},
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            },
            {"name": "exporter", "image": "exporter:1", "ports": [{"containerPort": 9100}]},
        ],
        "volumes": [{"name": "data", "emptyDir": {}}],
    },
}


def generate_job(number: int, namespace: str) -> Raw:
    """Return job `number`, with up to three mutations."""
    rng = random.Random(number)
    spec = copy.deepcopy(rng.choice(_list_seeds()))
    if rng.random() < 0.15:
        spec["runtimeRef"] = {"kind": labels.RUNTIME, "name": f"runtime-{rng.randrange(RUNTIMES)}"}
    for _ in range(rng.choice((1, 1, 2, 3))):
        rng.choice((_set_field, _replace_value, _replace_value))(spec, rng)
    for name in ("workers", "standby"):
        if isinstance(count := spec.get(name), int) and MAX_PODS < count <= 1024:
            spec[name] = MAX_PODS
    metadata: Raw = {"name": f"job-{number}", "namespace": namespace}
    if rng.random() < 0.1:
        key = rng.choice(("team", labels.JOB, labels.WORKER_INDEX, labels.EXCLUDED_NODES, "kueue.x-k8s.io/queue-name"))
        metadata[rng.choice(("labels", "annotations"))] = {key: rng.choice(STRINGS)}
    return {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": metadata, "spec": spec}


def generate_runtime(number: int, namespace: str) -> Raw:
    """Return runtime `number`, with up to two mutations."""
    rng = random.Random(f"runtime-{number}")
    spec = {"template": copy.deepcopy(PLAIN_TEMPLATE), "allowedOverrides": rng.choice((["template"], ["image", "env"]))}
    for _ in range(rng.randrange(3)):
        _replace_value(spec, rng)
    metadata = {"name": f"runtime-{number}", "namespace": namespace}
    return {"apiVersion": labels.API_VERSION, "kind": labels.RUNTIME, "metadata": metadata, "spec": spec}


@cache
def _list_seeds() -> list[Raw]:
    files = [*sorted(ROOT.glob("examples/*/job.yaml")), *sorted(ROOT.glob("examples/platforms/*.yaml"))]
    plain = {"command": ["python", "train.py"], "template": PLAIN_TEMPLATE}
    return [*(yaml.safe_load(file.read_text())["spec"] for file in files), *[plain] * 6]


@cache
def _list_fields() -> list[tuple[str, Raw]]:
    """Return the spec's fields, except `managedBy`, with which the operator rightly ignores a job."""
    return [item for item in structural(DistTrainJobSpec)["properties"].items() if item[0] != "managedBy"]


def _set_field(spec: Raw, rng: random.Random) -> None:
    name, schema = rng.choice(_list_fields())
    spec[name] = _draw_fitting_value(schema, rng)


def _draw_fitting_value(schema: Raw, rng: random.Random) -> Any:
    """Return a value of the schema's type, which may still violate its pattern or its rules."""
    if "enum" in schema:
        return rng.choice(schema["enum"])
    if "properties" in schema:
        chosen = (name for name in schema["properties"] if name in schema.get("required", ()) or rng.random() < 0.3)
        return {name: _draw_fitting_value(schema["properties"][name], rng) for name in chosen}
    match schema.get("type"):
        case "array":
            return [_draw_fitting_value(schema["items"], rng) for _ in range(rng.randrange(3))]
        case "object":
            return {rng.choice(POD_FIELDS): _draw_hostile_value(rng) for _ in range(rng.randrange(3))}
        case "integer" | "number":
            return rng.choice((schema.get("minimum", 0), schema.get("maximum", 2**63 - 1), 1, 2))
        case "boolean":
            return rng.random() < 0.5
        case _:
            return rng.choice(STRINGS)


def _replace_value(root: Raw, rng: random.Random) -> None:
    parent = rng.choice(list(_list_containers(root)))
    if isinstance(parent, list):
        item = copy.deepcopy(rng.choice(parent)) if parent and rng.random() < 0.4 else _draw_hostile_value(rng)
        parent.insert(rng.randint(0, len(parent)), item)
    elif parent and rng.random() < 0.15:
        del parent[rng.choice(list(parent))]
    else:
        parent[rng.choice(list(parent) if parent and rng.random() < 0.6 else POD_FIELDS)] = _draw_hostile_value(rng)


def _list_containers(value: Any) -> Iterator[Raw | list[Any]]:
    if isinstance(value, dict | list):
        yield value
        for child in value.values() if isinstance(value, dict) else value:
            yield from _list_containers(child)


def _draw_hostile_value(rng: random.Random) -> Any:
    draw = rng.random()
    if draw < 0.4:
        return rng.choice(STRINGS)
    if draw < 0.55:
        return rng.choice(NUMBERS)
    if draw < 0.75:
        return rng.choice((None, True, False, {}, []))
    if draw < 0.87:
        return [_draw_hostile_value(rng)]
    return {rng.choice(POD_FIELDS): _draw_hostile_value(rng)}
