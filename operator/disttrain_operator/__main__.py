"""The entry point `python -m disttrain_operator`: reads the settings, handles signals and runs the `Operator`."""

from __future__ import annotations

import asyncio
import logging
import resource
import signal
import sys

from disttrain_operator.kube import client
from disttrain_operator.process import Operator
from disttrain_operator.settings import Settings, SettingsError, read_settings
from disttrain_operator.telemetry import logs
from disttrain_operator.telemetry.metrics import Metrics
from disttrain_operator.timing.clock import SteadyClock

logger = logging.getLogger("disttrain_operator")

EXIT_USAGE = 64
RECURSION_LIMIT = 11_000
"""Kubernetes objects may nest 10,000 levels deep.

One that exceeded Python's limit would break the watch for all jobs.
"""


def main() -> int:
    """Run the operator and return the process's exit code.

    Returns:
        0 after SIGTERM, 64 for invalid settings, or 1 if a component failed, so that the kubelet restarts it.
    """
    try:
        settings = read_settings()
    except SettingsError as error:
        print(f"disttrain-operator: {error}", file=sys.stderr)
        return EXIT_USAGE
    sys.setrecursionlimit(RECURSION_LIMIT)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Each agent needs a socket, and containers start with a limit of 1,024.
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    logs.configure(settings.log_level, settings.log_format)
    try:
        asyncio.run(serve(settings))
    except Exception as error:
        logger.error("exiting: %s: %s", type(error).__name__, error, exc_info=logger.isEnabledFor(logging.DEBUG))
        return 1
    logger.info("stopped")
    return 0


async def serve(settings: Settings) -> None:
    """Run the operator until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    started = asyncio.Event()
    _install_signal_handlers(stop)
    metrics = Metrics()

    def count(verb: str, resource: str, code: int) -> None:
        metrics.count("api_requests", verb, resource, str(code))

    configuration = await client.load_configuration()
    async with (
        client.KubeClient(configuration, count) as api,
        client.KubeClient(configuration, count) as priority_api,
    ):
        operator = Operator(settings, api, priority_api, metrics, now=SteadyClock())
        reinstall = asyncio.create_task(_reinstall_signal_handlers(started, stop))
        await operator.run(stop, started)
        reinstall.cancel()


def _install_signal_handlers(stop: asyncio.Event) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)


async def _reinstall_signal_handlers(started: asyncio.Event, stop: asyncio.Event) -> None:
    """Take the signals back from kopf, which installs handlers at startup, so that we control the shutdown order."""
    await started.wait()
    _install_signal_handlers(stop)


if __name__ == "__main__":
    sys.exit(main())
