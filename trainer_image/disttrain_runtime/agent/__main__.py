"""Entry point of a worker pod: `python -m disttrain_runtime.agent`."""

from __future__ import annotations

import gc
import os
import resource
import signal

CORE_DUMPS = "DISTTRAIN_CORE_DUMPS"
"""Set to 1, it keeps the container's limit on core dumps."""


def main() -> None:
    """Run the agent and exit the process.

    PID 1 ignores signals for which it has no handler, so a SIGTERM that arrives during the imports is recorded.
    """
    early_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: early_signals.append(number))
    if os.environ.get(CORE_DUMPS) != "1":
        # containerd sets no limit, NCCL ends a rank by aborting it, and the dump may land on the job's volume.
        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    from disttrain_runtime.agent.app import PodPaths
    from disttrain_runtime.agent.entry import run_agent

    gc.freeze()  # The operator client collects after each connection. Visiting the modules would take ten times longer.
    os._exit(run_agent(os.environ, PodPaths.from_env(os.environ), early_signals))


if __name__ == "__main__":
    main()
