"""The data pipelines of a generated script, as pieces of its source. Pure.

Each has epochs of seven to nine batches of eight columns. In the pieces, `data` is the dataset, whose attribute `epoch`
the script advances, and `Rows` is the template's map-style dataset of 64 rows. All ranks have other rows, but equally
many batches.
"""

from __future__ import annotations

from dataclasses import dataclass

PIPELINE_EPOCHS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Pipeline:
    """The source of one pipeline.

    Attributes:
        define: Classes that the other pieces need.
        create: Statements of the set-up, which assign `data`.
        loader: The arguments of the `DataLoader`.
        change: Statements that run after one step.
        update: Statements that run after each step from then on.
        is_rebuilt: Whether the script creates a new loader for each epoch.
        clients: The clients that can have it.
    """

    define: str = ""
    create: str = "data = Rows()"
    loader: str = "data, 8, shuffle=True"
    change: str = ""
    update: str = ""
    is_rebuilt: bool = False
    clients: tuple[str, ...] = ("loop", "protect", "trainer", "lightning")


_WEIGHTED = "data = Rows()\nsampler = torch.utils.data.WeightedRandomSampler(torch.ones(64), 64)"
_WINDOW = '''class Window(torch.utils.data.IterableDataset):
    """Each epoch takes the next rows of an endless stream."""

    def __init__(self):
        self.epoch = self.position = 0

    def read(self):
        while True:
            self.position += 1
            yield make_rows(self.position * WORLD + RANK, 1)[0]

    def __iter__(self):
        return itertools.islice(self.read(), 64)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]'''
_BUDGET = '''class TokenBudget:
    """Each epoch has batches of other sizes, and another number of them."""

    def __init__(self, data):
        self.data = data

    def __len__(self):
        return 7 + (2 + self.data.epoch) % 3

    def __iter__(self):
        draw = random.Random(self.data.epoch)
        order, ends = draw.sample(range(64), 64), sorted(draw.sample(range(2, 64, 2), len(self) - 1))
        return (order[first:end] for first, end in itertools.pairwise([0, *ends, 64]))'''
_PACKED = '''class Packed(torch.utils.data.IterableDataset):
    """Joins some documents into one row, so its length is only an upper bound."""

    def __init__(self):
        self.epoch, self.documents = 0, make_rows(RANK, 72)

    def __len__(self):
        return len(self.documents)

    def __iter__(self):
        draw = random.Random(self.epoch)
        order = draw.sample(range(72), 72)
        for _ in range(draw.randint(52, 64)):
            count = 1 + (len(order) > 64 and draw.random() < 0.5)
            yield sum(self.documents[order.pop()] for _ in range(count)) / count'''

PIPELINES = {
    "plain": Pipeline(),
    "new-transforms": Pipeline(change="data.transforms = [Scale(0.5), Scale(-1)]"),
    "dropped-transform": Pipeline(change="data.transforms.pop()"),
    "resolution": Pipeline(change="data.transforms[0].factor = 0.4"),
    "rebuilt-resolution": Pipeline(
        change="data.transforms[0].factor = 0.4", is_rebuilt=True, clients=("loop", "lightning")
    ),
    "curriculum": Pipeline(update="data.transforms = [Scale(1 - step / 40)]"),
    "pseudo-labels": Pipeline(change="data.rows[::2] = model.layers[0](data.rows[::2]).detach()"),
    "hard-examples": Pipeline(
        create=_WEIGHTED, loader="data, 8, sampler=sampler", update="sampler.weights[step * 7 % 64] += 20"
    ),
    "two-loaders": Pipeline(clients=("lightning",)),
    "window": Pipeline(define=_WINDOW, create="data = Window()", loader="data, 8"),
    "token-budget": Pipeline(define=_BUDGET, loader="data, batch_sampler=TokenBudget(data)"),
    "packed": Pipeline(define=_PACKED, create="data = Packed()", loader="data, 8"),
    "subset": Pipeline(
        create="data = Rows()\nsubset = torch.utils.data.Subset(data, range(56))",
        loader="subset, 8, shuffle=True",
        change="subset = torch.utils.data.Subset(data, [*range(8, 64), *range(step, step + 8)])",
        is_rebuilt=True,
        clients=("loop", "lightning"),
    ),
}
HEALTHY_PIPELINES = ("token-budget", "packed", "subset")
"""The pipelines whose epochs differ in length, which a recovery must not take for lost state."""
