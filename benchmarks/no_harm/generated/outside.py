"""What other programs do while a generated script trains: `python outside.py ACTION NAME`.

The script starts this process at fixed places, so that both launchers meet the same events. Each event happens once,
however often its step is repeated. The records are next to this file, outside the script's working directory.
"""

import fcntl
import json
import os
import signal
import sys
import time
from pathlib import Path

RECORDS = Path(__file__).with_name("events")
SIGNAL_SECONDS = 1.5


def claim_event(name: str) -> bool:
    """Record an event, and return whether it is new."""
    RECORDS.mkdir(exist_ok=True)
    is_new = not (RECORDS / name).exists()
    (RECORDS / name).touch()
    return is_new


def publish_result(place: str, name: str) -> None:
    """Write the result of another experiment."""
    with Path("team.lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if place == "board":
            board = Path("board.json")
            scores = json.loads(board.read_text()) if board.exists() else {}
            board.write_text(json.dumps({**scores, name: 1.0}))
            return
        path = Path("scores.csv" if place == "table" else "previews/theirs/notes.txt")
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            print(name, 1.0, sep=",", file=file)


def deliver_message(delays: list[float]) -> None:
    """Print the number of the queue's next message once it is ready, and remove it. Print nothing after the last."""
    number = len(list(RECORDS.glob("message-*")))
    if number < len(delays):
        claim_event(f"request-{number}-{time.time()}")
        first_request = min(path.stat().st_mtime for path in RECORDS.glob(f"request-{number}-*"))
        time.sleep(max(0, first_request + delays[number] - time.time()))
        print(number + 1, flush=True)  # This fails if the reader has died, so the message stays.
        claim_event(f"message-{number}")


def wait_for_stop() -> None:
    """Wait until the runner, which watches the events, has signalled the launcher, and the signal has had time."""
    while not (RECORDS / "signalled").exists():
        time.sleep(0.05)
    time.sleep(SIGNAL_SECONDS)


def main(action: str, name: str) -> None:
    """Carry out one action."""
    if action == "receive":
        deliver_message(json.loads(name))
    elif not claim_event(f"{action}-{name}"):
        return
    elif action == "kill":
        os.kill(os.getppid(), signal.SIGKILL)
    elif action == "stop":
        wait_for_stop()
    elif action == "touch":
        Path(name).touch()
    else:
        publish_result(action, name)


if __name__ == "__main__":
    main(*sys.argv[1:])
