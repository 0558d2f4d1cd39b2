"""Runs a real Prometheus on loopback with the chart's alerting rules, and reads the dashboard's queries."""

from __future__ import annotations

import asyncio
import json
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from dev.cluster import prebuilt
from dev.cluster.paths import current_paths
from dev.cluster.versions import PROMETHEUS_BUNDLE
from dev.ports import allocate_port
from support.helm import CHART

NAMESPACE = "disttrain-system"
ALERTS = (CHART / "files" / "alerts.yaml").read_text().replace("RELEASE_NAMESPACE", NAMESPACE)
DASHBOARD = json.loads((CHART / "files" / "grafana-dashboard.json").read_text())

Values = dict[str, float]
"""The value of each series. The key is its label values, ordered by label name and joined with spaces."""


async def install_prometheus() -> Path:
    """Return the path of Prometheus, which is downloaded on first use."""
    if not prebuilt.is_supported():
        pytest.skip("Prometheus is pinned only for Linux on x86-64")
    programs = await asyncio.to_thread(prebuilt.install, current_paths(), PROMETHEUS_BUNDLE)  # It runs its own loop.
    return programs["prometheus"]


def list_dashboard_queries(job_namespace: str = ".+", job_name: str = ".+") -> dict[tuple[str, str], str]:
    """Return each query by its panel's title and its refId, with the variables replaced as Grafana does."""
    return {
        (panel["title"], target["refId"]): target["expr"]
        .replace("$job_namespace", job_namespace)
        .replace("$job_name", job_name)
        .replace("$__range", "10800s")
        for panel in DASHBOARD["panels"]
        for target in panel.get("targets", ())
    }


async def wait_until_equal(read: Callable[[], Awaitable[Any]], expected: Any, seconds: float = 60) -> None:
    """Poll until the next scrapes make `read` return the expected value, and otherwise fail with the difference."""
    deadline = time.monotonic() + seconds
    while (actual := await read()) != expected and time.monotonic() < deadline:
        await asyncio.sleep(0.2)
    assert actual == expected, f"{actual}\n!=\n{expected}"


class Prometheus:
    """A client of the HTTP API."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def get(self, path: str, parameters: Mapping[str, str] | None = None) -> Any:
        async with self._session.get(f"/api/v1/{path}", params=parameters) as response:
            body = await response.json()
        assert body["status"] == "success" and not body.get("warnings"), (parameters, body)
        return body["data"]

    async def query(self, expression: str, **parameters: str) -> Values:
        """Evaluate an instant query. Values are rounded to four decimals."""
        result = (await self.get("query", {"query": expression, **parameters}))["result"]
        values = {_join_labels(series["metric"]): round(float(series["value"][1]), 4) for series in result}
        assert len(values) == len(result)
        return values

    async def wait_for(self, expression: str, expected: Values) -> None:
        await wait_until_equal(lambda: self.query(expression), expected)

    async def list_alerts(self) -> dict[str, str]:
        """Return the description of each pending or firing alert by its name."""
        alerts = (await self.get("alerts"))["alerts"]
        return {alert["labels"]["alertname"]: alert["annotations"]["description"] for alert in alerts}


def _join_labels(labels: Mapping[str, str]) -> str:
    return " ".join(value for name, value in sorted(labels.items()) if name != "__name__")


@asynccontextmanager
async def run_prometheus(folder: Path, ports: Mapping[str, int]) -> AsyncIterator[Prometheus]:
    """Scrape the given port of each operator pod, and attach the labels that the chart's PodMonitor would."""
    labels = {"namespace": NAMESPACE, "container": "operator", "endpoint": "http"}
    targets = [{"targets": [f"127.0.0.1:{port}"], "labels": labels | {"pod": pod}} for pod, port in ports.items()]
    configuration = {
        "global": {"scrape_interval": "500ms", "evaluation_interval": "500ms"},
        "rule_files": ["alerts.yaml"],
        "scrape_configs": [{"job_name": f"{NAMESPACE}/disttrain", "static_configs": targets}],
    }
    (folder / "alerts.yaml").write_text(ALERTS)
    (folder / "prometheus.yml").write_text(yaml.safe_dump(configuration))
    port = allocate_port()
    log = folder / "prometheus.log"
    command = [await install_prometheus(), f"--web.listen-address=127.0.0.1:{port}"]
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:

            async def is_ready() -> bool:
                assert process.poll() is None, log.read_text()
                with suppress(aiohttp.ClientError):
                    async with session.get("/-/ready") as response:
                        return response.ok
                return False

            await wait_until_equal(is_ready, True)
            prometheus = Prometheus(session)
            await prometheus.wait_for("sum(up)", {"": len(ports)})
            yield prometheus
    finally:
        process.kill()
        process.wait()
