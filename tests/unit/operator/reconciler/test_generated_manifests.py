"""The reconciler gives a status to any generated job, even to one that the API server would have refused.

tests/integration/apiserver/test_generated_manifests.py submits more of them to a real server.
"""

from __future__ import annotations

from disttrain.sdk.check import with_defaults
from disttrain_contract import labels
from disttrain_operator.kube.kinds import JOBS, Kind
from support.generated_manifests import RUNTIMES, generate_job, generate_runtime
from support.harness.cluster_simulator import ClusterSimulator

MANIFESTS = 300


async def test_each_job_gets_a_condition() -> None:
    simulator = ClusterSimulator()
    for number in range(RUNTIMES):
        simulator.kube.put(Kind(JOBS.root, labels.RUNTIME_PLURALS[labels.RUNTIME]), generate_runtime(number, "team"))
    for number in range(MANIFESTS):
        job = generate_job(number, "team")
        job["spec"].pop("ttlSecondsAfterFinished", None)  # A refused job would be deleted before it is read.
        key = simulator.cache.update_job(simulator.kube.put(JOBS, with_defaults(job)))
        for _ in range(3):
            await simulator.reconciler.reconcile(key)
        conditions = (await simulator.kube.get(JOBS, *key))["status"]["conditions"]
        assert conditions and all(condition["message"] for condition in conditions), number
