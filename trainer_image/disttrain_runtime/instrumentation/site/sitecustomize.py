"""Prepares each Python process of a job. The agent puts this directory on PYTHONPATH.

1. Run the `sitecustomize` module that this one hides.
2. Put the packages of `spec.pip` before the packages of the image.
3. Attach the instrumentation, if the job has any.

The command may start any interpreter, so this file uses no recent syntax.
"""

import os
import site
import sys

_DIRECTORY = os.path.dirname(os.path.abspath(__file__))


def _run_next_sitecustomize():  # type: ignore[no-untyped-def]
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != _DIRECTORY]
    this = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if getattr(error, "name", "sitecustomize") != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)


def _add_packages():  # type: ignore[no-untyped-def]
    """On PYTHONPATH, they would hide the standard library, lose their .pth files and reach other environments."""
    if os.path.realpath(sys.prefix) != os.path.realpath(os.environ.get("DISTTRAIN_PACKAGES_PYTHON_PREFIX", os.devnull)):
        return
    before = list(sys.path)
    for directory in filter(None, os.environ.get("DISTTRAIN_PACKAGES_PATH", "").split(os.pathsep)):
        site.addsitedir(directory)
    added = [entry for entry in sys.path if entry not in before]
    image_directories = [*site.getsitepackages(), site.getusersitepackages()]
    position = next((i for i, entry in enumerate(before) if entry in image_directories), len(before))
    sys.path[:] = before[:position] + added + before[position:]


def _install():  # type: ignore[no-untyped-def]
    if sys.version_info < (3, 10) or "DISTTRAIN_INSTRUMENTATION" not in os.environ:
        return
    try:
        try:
            import disttrain_runtime  # noqa: F401
        except ImportError:  # The command has chosen an interpreter in which disttrain is not installed.
            sys.path.append(_DIRECTORY.rsplit(os.sep, 3)[0])
        from disttrain_runtime import instrumentation

        instrumentation.install(takes_over_script=True)
    except Exception as error:
        sys.stderr.write("disttrain: instrumentation is off: " + repr(error) + "\n")


try:
    _run_next_sitecustomize()  # type: ignore[no-untyped-call]
finally:
    _add_packages()  # type: ignore[no-untyped-call]
    _install()  # type: ignore[no-untyped-call]
