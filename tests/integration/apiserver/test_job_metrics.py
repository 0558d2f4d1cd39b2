"""Follows a job's metrics on a real Prometheus, with operator processes and a real API server."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Progress
from support.harness.operator_harness import OperatorHarness
from support.harness.prometheus import list_dashboard_queries, run_prometheus

pytestmark = pytest.mark.server


async def test_series_survive_failover_and_end_with_job(harness: OperatorHarness, tmp_path: Path) -> None:
    first = harness.start_operator()
    await harness.wait_for_leader()
    second = harness.start_operator("operator-1")
    await harness.driver.until(lambda: second.get("/readyz") == "ok\n")
    agents = await harness.run_job("watched")
    agents[0].send_report(Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=7, loss=0.25)))
    queries = list_dashboard_queries()
    async with run_prometheus(tmp_path, {o.name: o.health_port for o in (first, second)}) as prometheus:
        await prometheus.wait_for(queries["Loss", "A"], {"watched team": 0.25})
        await prometheus.wait_for("sum by (pod) (disttrain_training_step)", {"operator-0": 7})
        first.end(hard=False)
        await prometheus.wait_for("sum by (pod) (disttrain_training_step)", {"operator-1": 7})
        assert await prometheus.query(queries["Step", "A"]) == {"watched team": 7}
        harness.server.kubectl("delete", "dtj", "watched", "-n", "team")
        await prometheus.wait_for('count({job_name!=""})', {})
