"""`python -m disttrain_operator`: settings from the environment, signals, exit code."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import signal
import socket
import sys

from disttrain_operator.kube import cluster, logs
from disttrain_operator.kube.clock import SteadyClock
from disttrain_operator.kube.metrics import Metrics
from disttrain_operator.process import Operator
from disttrain_operator.settings import Settings, SettingsError

log = logging.getLogger("disttrain_operator")

EXIT_USAGE = 64


DEEPEST = 11_000
"""Objects of Kubernetes may nest 10,000 deep. One that Python's own limit refuses would end the watch, and the next one, for all jobs."""


def main() -> int:
    """0 after SIGTERM; 1 when a part of the operator ended (the kubelet starts it again); 64 for bad settings."""
    try:
        settings = Settings.from_env(os.environ, pod=f"{socket.gethostname()}-{os.getpid()}")
    except SettingsError as error:
        print(f"disttrain-operator: {error}", file=sys.stderr)
        return EXIT_USAGE
    sys.setrecursionlimit(DEEPEST)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # one for each agent; containers begin with 1,024
    logs.configure(settings.log_level, settings.log_format)
    try:
        asyncio.run(serve(settings))
    except Exception as error:
        log.error("ended: %s: %s", type(error).__name__, error, exc_info=log.isEnabledFor(logging.DEBUG))
        return 1
    log.info("stopped")
    return 0


async def serve(settings: Settings) -> None:
    """Until SIGTERM or SIGINT."""
    stop, started = asyncio.Event(), asyncio.Event()
    _on_signals(stop)
    metrics = Metrics()

    def count(verb: str, resource: str, code: int) -> None:
        metrics.count("api_requests", verb, resource, str(code))

    configuration = await cluster.load()
    async with cluster.Cluster(configuration, count) as api, cluster.Cluster(configuration, count) as urgent:
        operator = Operator(settings, api, urgent, metrics, now=SteadyClock())
        again = asyncio.create_task(_signals_again(started, stop))
        await operator.run(stop, started)
        again.cancel()


def _on_signals(stop: asyncio.Event) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)


async def _signals_again(started: asyncio.Event, stop: asyncio.Event) -> None:
    """kopf takes the signals for itself when it starts; the order in which things end is ours."""
    await started.wait()
    _on_signals(stop)


if __name__ == "__main__":
    sys.exit(main())
