"""The rank's handle on its checkpoint writer process. `Saver` uses it, and `writer_main` is the other end."""

from __future__ import annotations

from typing_extensions import override

from disttrain_contract.messages import RankBody, decode_rank_message
from disttrain_runtime.checkpoint.helper_process import HelperProcess
from disttrain_runtime.checkpoint.save_request import SaveRequest
from disttrain_runtime.checkpoint.writer_main import EXPEDITE_SIGNAL

PROGRAM = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from disttrain_runtime.checkpoint.writer_main import main; main(int(sys.argv[2]), int(sys.argv[3]))"
)
"""Runs isolated (-I) and without site packages (-S), which avoids user code and halves the startup time."""


class WriterProcess(HelperProcess):
    """Sends save requests to the writer process and receives their results."""

    task = "writes checkpoints"

    @override
    def command(self) -> list[str]:
        return ["-I", "-S", "-c", PROGRAM]

    def submit(self, request: SaveRequest) -> None:
        """Send a request without waiting for its result. Raises HelperDiedError or OSError."""
        self.send_request(request.send)

    def expedite(self) -> None:
        """Signal that the rank is waiting, so that the writer skips optional verification (see `read_back`)."""
        if self._process is not None:
            self._process.send_signal(EXPEDITE_SIGNAL)

    def receive_result(self) -> RankBody:
        """Wait for the result of the pending request. Raises HelperDiedError."""
        return decode_rank_message(self.read_response())[1]
