"""The user-facing packages of disttrain: the Python SDK, the command line, the dashboard and local runs."""

import sys

if sys.version_info < (3, 11):  # noqa: UP036 - the distribution also installs on 3.10, for disttrain_runtime
    raise ImportError("the disttrain SDK and CLI need Python 3.11 or newer. Only disttrain_runtime runs on 3.10")
