"""The process that makes one attempt at a transfer. `process` starts it with the keys of a Secret as variables.

    python -m disttrain_runtime.optional.artifacts.child FOLDER

It reads FOLDER/request.json, prints its progress, and writes FOLDER/response.json.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from disttrain_contract.artifacts import Artifact
from disttrain_contract.decode import build
from disttrain_runtime.checkpoint.remote.store import StoreError
from disttrain_runtime.optional.artifacts.download import download
from disttrain_runtime.optional.artifacts.files import Listing, TransferError
from disttrain_runtime.optional.artifacts.sources import open_source
from disttrain_runtime.optional.artifacts.upload import check_unused, upload
from disttrain_runtime.system.redaction import redact_message

REQUEST, RESPONSE = "request.json", "response.json"
PROGRESS = "progress: "
"""Starts a line with the progress."""


def main(folder: Path) -> None:
    """Answer the request in a folder."""
    logging.disable()  # The libraries log URLs, which can be signed.
    try:
        response = {"result": _run(json.loads((folder / REQUEST).read_text()))}
    except (TransferError, StoreError) as error:
        message = str(error).replace("checkpoint.remote", "storageUri").replace("job's environment", "Secret, spec.env")
        response = {"error": redact_message(message), "reason": error.reason}
    except OSError as error:
        response = {"error": redact_message(f"the volume has failed: {error}"), "reason": "IOError"}
    except Exception as error:  # A traceback would bypass the redaction.
        response = {"error": redact_message(f"{type(error).__name__}: {error}"), "reason": ""}
    (folder / RESPONSE).write_text(json.dumps(response))


def _run(request: Mapping[str, Any]) -> str:
    artifact = build(Artifact, request["artifact"])
    match request["action"]:
        case "list":
            return open_source(artifact).list_files().encode()
        case "download":
            download(open_source(artifact), Listing.decode(request["listing"]), Path(request["folder"]), _print)
        case "check":
            check_unused(artifact, may_have_files=request["may_have_files"])
        case "upload":
            upload(artifact, Path(request["folder"]), request["owner"], _print, request["bases"])
        case action:
            raise ValueError(f"{action!r} is not an action of a transfer")
    return ""


def _print(progress: str) -> None:
    print(PROGRESS + progress, flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
