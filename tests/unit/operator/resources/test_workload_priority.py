"""Tests from which class a job's Workload takes its priority."""

import pytest

from disttrain_operator.kube.errors import NotFound
from disttrain_operator.resources.workloads import Workloads


class Classes:
    """An API server with the PriorityClass `batch` and some WorkloadPriorityClasses."""

    def __init__(self, workload_classes):
        self._values = {("workloadpriorityclasses", name): value for name, value in workload_classes.items()}
        self._values["priorityclasses", "batch"] = 7

    async def get(self, kind, namespace, name):
        if (kind.plural, name) not in self._values:
            raise NotFound(name)
        return {"metadata": {"name": name}, "value": self._values[kind.plural, name]}


async def read_priority(workload_classes, named):
    workloads = Workloads(Classes(workload_classes), None, None, None, None)
    return (await workloads._read_priority(named, "batch"))["priority"]


@pytest.mark.parametrize(
    ("classes", "named", "expected"),
    [({"default": 50}, None, 50), ({"default": 50, "urgent": 100}, "urgent", 100), ({"urgent": 100}, None, 7)],
)
async def test_default_class_counts_after_the_named_one_and_before_the_pods(classes, named, expected):
    assert await read_priority(classes, named) == expected


async def test_missing_class_is_not_replaced_by_the_default():
    with pytest.raises(NotFound):
        await read_priority({"default": 50}, "missing")
