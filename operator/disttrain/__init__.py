"""The user-facing packages of disttrain: the Python SDK, the command line, the dashboard and local runs."""

import sys

if sys.version_info < (3, 15):  # noqa: UP036 - the distribution also installs on 3.10, for disttrain_runtime
    _MESSAGE = (
        f"the disttrain SDK and CLI need Python 3.15 or newer, but {sys.executable} is older. Run "
        "`pipx install --python python3.15 'PATH[cli]'` with the path of the wheel or the checkout. Your training "
        "code can stay on Python 3.10 or newer"
    )
    # The console scripts import this package before any of its code could catch an error.
    if sys.argv[0].removesuffix(".exe").endswith("disttrain"):
        sys.exit(f"error: {_MESSAGE}")
    raise ImportError(_MESSAGE)
