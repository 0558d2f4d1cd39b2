"""The user-facing packages of disttrain: API models, the Python SDK and the command line."""

import sys

if sys.version_info < (3, 11):  # noqa: UP036 - the distribution also installs on 3.10, for disttrain_runtime
    raise ImportError("the disttrain SDK and CLI need Python 3.11 or newer. Only disttrain_runtime runs on 3.10")
