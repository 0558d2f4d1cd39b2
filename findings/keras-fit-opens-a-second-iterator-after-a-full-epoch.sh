#!/usr/bin/env bash
# Version: keras 3.16.0 on its torch backend, with torch 2.15.0 on a CPU.
#
# Behavior: after the last batch of an epoch, fit() creates an iterator over the DataLoader that it never reads. That
# draws a seed from torch's global generator, and starts the workers of a loader that has any. It does not happen if the
# loader ends before its announced length. An epoch that is resumed with only its remaining batches therefore changes
# the order of all later epochs.
#
# Output seen, with the number of batches that were taken from each iterator:
#   full epochs: [4, 0, 4, 0]
#   short first epoch: [2, 4, 0]
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6 keras==3.16.0
cat > count.py <<'PYTHON'
from itertools import islice

import keras
import torch
from torch.utils.data import DataLoader, TensorDataset


class CountingLoader(DataLoader):
    def __iter__(self):
        counts.append(0)
        return self.count(len(counts) - 1, islice(super().__iter__(), first_length if len(counts) == 1 else None))

    def count(self, index, batches):
        for batch in batches:
            counts[index] += 1
            yield batch


data = TensorDataset(torch.ones(4, 1), torch.ones(4, 1))
model = keras.Sequential([keras.Input([1]), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.train_on_batch(*data[:1])
for name, first_length in (("full epochs", 4), ("short first epoch", 2)):
    counts = []
    model.fit(CountingLoader(data), epochs=2, shuffle=False, verbose=0)
    print(f"{name}: {counts}")
PYTHON
KERAS_BACKEND=torch OMP_NUM_THREADS=1 timeout 300 env/bin/python count.py | tee output
diff output - <<'EXPECTED'
full epochs: [4, 0, 4, 0]
short first epoch: [2, 4, 0]
EXPECTED
