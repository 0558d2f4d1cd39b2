"""Tests what a new interpreter loads when it imports the SDK."""

import subprocess
import sys


def test_import_loads_no_heavy_modules() -> None:
    code = (
        "import disttrain.sdk, sys; print([m for m in ('torch', 'kopf', 'kubernetes', 'aiohttp', 'typer', "
        "'rich') if m in sys.modules])"
    )
    assert (
        subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.strip() == "[]"
    )
