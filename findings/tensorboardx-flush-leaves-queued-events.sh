#!/usr/bin/env bash
# Version: tensorboardX 2.6.4 and tensorboard 2.20.0.
#
# Behavior: SummaryWriter.flush() of tensorboardX does not wait for the events that are still in its queue, whereas the
# writer of tensorboard, which torch uses, does. The Trainer of transformers flushes after each log and takes tensorboardX
# if tensorboard is missing, so a process that is killed later has lost its last values.
#
# Output seen after 200 events and one flush:
#   tensorboardX: incomplete
#   tensorboard: complete
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env tensorboardX==2.6.4 tensorboard==2.20.0
cat > flush.py <<'PYTHON'
from pathlib import Path

import tensorboard.summary
import tensorboardX

writers = {
    "tensorboardX": tensorboardX.SummaryWriter("tensorboardX", max_queue=1000),
    "tensorboard": tensorboard.summary.Writer("tensorboard"),
}
for name, writer in writers.items():
    for step in range(200):
        writer.add_scalar("loss", 1.0, step)
    writer.flush()
    (path,) = Path(name).iterdir()
    flushed = path.stat().st_size
    writer.close()
    print(f"{name}: {'complete' if flushed == path.stat().st_size else 'incomplete'}")
PYTHON
timeout 120 env/bin/python flush.py 2> log | tee output
diff output - <<'EXPECTED'
tensorboardX: incomplete
tensorboard: complete
EXPECTED
