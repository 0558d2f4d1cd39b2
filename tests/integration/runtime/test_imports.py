"""Tests what a new interpreter loads when it imports the runtime."""

import subprocess
import sys

from dev.access import REPOSITORY


def test_package_does_not_import_torch() -> None:
    check = "import sys, disttrain_runtime; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", check], check=True, cwd=REPOSITORY / "trainer_image")
