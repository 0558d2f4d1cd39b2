"""The kinds of state that a generated script builds up while it trains, as pieces of its source. Pure.

A *value* is an object that each step changes, and whose reading shifts the targets of the loss. Each depends on all
earlier steps, so a recovery that loses or repeats one change gives other weights. A *change* happens once, and alters
the model or the optimizer.

In the pieces, `$` stands for the variable, `SIZE` for the drawn size, and `AMOUNT` for an integer that may depend on
the rank.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StateKind:
    """The source of one kind.

    Attributes:
        create: Statements that run once, during the set-up or after a step.
        update: Statements that run after each later step.
        read: An expression whose value is a number from 0 to about 50. A change has none.
        sizes: The values of `SIZE`, on both sides of the limits that a search for state is likely to have.
        imports: The modules that the pieces need.
        clients: The clients that can have it, if not all can.
        ranks: The number of ranks that it needs, or 0.
    """

    create: str
    update: str = ""
    read: str = ""
    sizes: tuple[int, ...] = (0,)
    imports: tuple[str, ...] = ()
    clients: tuple[str, ...] = ()
    ranks: int = 0


_ITEMS = (8, 320, 5000)
_ELEMENTS = (64, 64, 300_000, 300_000, 5_000_000, 5_000_000)
_OWN_LOOPS = ("loop", "plain")
_ROWS_FILE = 'out / f"hard-{RANK}.txt"'
_APPEND_ROW = 'with open($, "a") as rows_file:\n    print(step, file=rows_file)'
_COUNT_ROWS = "len($.read_text().splitlines())"

VALUES = {
    "number": StateKind("$ = 0", "$ += AMOUNT", "$"),
    "text": StateKind('$ = "." * SIZE', '$ += "x" * AMOUNT', '$.count("x")', (0, 100_000)),
    "history": StateKind("$ = [0.0] * SIZE", "$.append(float(AMOUNT))", "sum($)", (0, *_ITEMS)),
    "window": StateKind(
        "$ = collections.deque(maxlen=SIZE)", "$.append(AMOUNT)", "sum($)", (20, 1000), ("collections",)
    ),
    "records": StateKind(
        '$ = [{"row": row, "misses": 0} for row in range(SIZE)]',
        '$[step * 997 % SIZE]["misses"] += AMOUNT',
        'sum(record["misses"] for record in $)',
        _ITEMS,
    ),
    "objects": StateKind(
        'Sample = dataclasses.make_dataclass("Sample", ["misses"], slots=True)\n$ = [Sample(0) for _ in range(SIZE)]',
        "$[step * 997 % SIZE].misses += AMOUNT",
        "sum(sample.misses for sample in $)",
        _ITEMS,
        ("dataclasses",),
    ),
    "counter": StateKind(
        '$ = collections.Counter({("pair", key): 0 for key in range(SIZE)})',
        '$["pair", step * 997 % SIZE] += AMOUNT',
        "$.total()",
        _ITEMS,
        ("collections",),
    ),
    "set": StateKind("$ = set(range(-SIZE, 0))", "$.add(step)", "len($) - SIZE", (0, *_ITEMS)),
    "tensors": StateKind(
        "$ = {key: torch.zeros(2) for key in range(SIZE)}",
        "$[step * 997 % SIZE] += AMOUNT",
        "sum(tensor[0].item() for tensor in $.values())",
        (8, 320),
    ),
    "nested": StateKind(
        '$ = functools.reduce(lambda inner, _: {"inner": inner}, range(SIZE), {"total": 0})',
        'functools.reduce(dict.get, ["inner"] * SIZE, $)["total"] += AMOUNT',
        'functools.reduce(dict.get, ["inner"] * SIZE, $)["total"]',
        (3, 12, 40),
        ("functools",),
    ),
    "array": StateKind(
        '$ = numpy.zeros(SIZE, "float32")',
        "$[step % 32 * (SIZE // 32) + 1] += AMOUNT",
        "float($[1 :: SIZE // 32].sum())",
        (*_ELEMENTS, 70_000_000),
        ("numpy",),
    ),
    "tensor": StateKind(
        "$ = torch.zeros(SIZE)",
        "$[step % 32 * (SIZE // 32) + 1] += AMOUNT",
        "$[1 :: SIZE // 32].sum().item()",
        _ELEMENTS,
    ),
    "bytes": StateKind(
        "$ = bytearray(SIZE)", "$[step % 32 * (SIZE // 32)] += AMOUNT", "sum($[:: SIZE // 32])", _ELEMENTS
    ),
    "queue": StateKind("$ = queue.PriorityQueue()", "$.put(-step)", "$.qsize()", imports=("queue",)),
    "buffer": StateKind("$ = io.StringIO()", '$.write("x" * AMOUNT)', "len($.getvalue())", imports=("io",)),
    "database": StateKind(
        '$ = sqlite3.connect(":memory:")\n$.execute("create table steps (amount)")',
        '$.execute("insert into steps values (?)", (AMOUNT,))',
        '$.execute("select total(amount) from steps").fetchone()[0]',
        imports=("sqlite3",),
    ),
    "generator": StateKind("$ = (number / 2 for number in range(1000))", "next($)", "next($)"),
    "iterator": StateKind("$ = itertools.count(0, 0.5)", "next($)", "next($)", imports=("itertools",)),
    "closure": StateKind(
        "def make_meter(total=0):\n    def add(amount):\n        nonlocal total\n        total += amount\n"
        "        return total\n    return add\n$ = make_meter()",
        "$(AMOUNT)",
        "$(0)",
    ),
    "offset": StateKind('$ = open("train.py", "rb")', "$.read(AMOUNT)", "$.tell()"),
    "rows": StateKind(f"$ = {_ROWS_FILE}\n$.touch()", _APPEND_ROW, _COUNT_ROWS),
    "new-rows": StateKind(f'$ = {_ROWS_FILE}\n$.write_text("")', _APPEND_ROW, _COUNT_ROWS),
    "class-order": StateKind(
        '$ = (list({f"class-{number}" for number in range(50)}), torch.zeros(50))',
        '$[1][$[0].index("class-0")] += AMOUNT',
        '$[1][$[0].index("class-0")].item()',
    ),
    "average": StateKind(
        "$ = torch.optim.swa_utils.AveragedModel(model.layers[1])",
        "$.update_parameters(model.layers[1])",
        "10 * $.module.weight.norm().item() + $.n_averaged.item()",
    ),
    "reference": StateKind(
        "$ = [copy.deepcopy(model.layers[1]).requires_grad_(False), model.layers[1].bias.detach().repeat(SIZE)]",
        "",
        "20 * $[0].weight.norm().item() + $[1][-1].item()",
        (1, 5_000_000),
        ("copy",),
    ),
    "distribution": StateKind(
        "$ = torch.distributions.Beta(1.0, 2.0)",
        "$ = torch.distributions.Beta($.concentration1 + AMOUNT, 2.0)",
        "$.concentration1.item()",
    ),
    "scaler": StateKind(
        "$ = sklearn.preprocessing.StandardScaler().partial_fit([[0.0]])",
        "$.partial_fit([[step * AMOUNT]])",
        "float($.mean_[0])",
        imports=("sklearn.preprocessing",),
    ),
    "sparse": StateKind(
        "$ = scipy.sparse.lil_matrix((32, 32))", "$[step, step] += AMOUNT", "float($.sum())", imports=("scipy.sparse",)
    ),
    "image": StateKind(
        '$ = PIL.Image.new("L", (32, 2))', "$.putpixel((step, 0), AMOUNT)", "sum($.tobytes())", imports=("PIL.Image",)
    ),
    "study": StateKind(
        "$ = optuna.create_study(sampler=optuna.samplers.RandomSampler(0))",
        "$.tell($.ask(), AMOUNT)",
        "sum(each.value for each in $.trials)",
        imports=("optuna",),
    ),
    "tokenizer": StateKind(
        "$ = tokenizers.Tokenizer(tokenizers.models.BPE())",
        '$.add_tokens([f"word-{step}"])',
        "$.get_vocab_size()",
        imports=("tokenizers",),
    ),
    "graph": StateKind("$ = networkx.Graph()", "$.add_edge(0, step)", "$.number_of_edges()", imports=("networkx",)),
    "object-array": StateKind(
        "$ = numpy.array([{} for _ in range(4)])", "$[step % 4][step] = AMOUNT", "sum(map(len, $))", imports=("numpy",)
    ),
    "function": StateKind("$ = lambda: None\n$.calls = 0", "$.calls += AMOUNT", "$.calls"),
    "thread-local": StateKind(
        "$ = threading.local()\n$.total = 0", "$.total += AMOUNT", "$.total", (0,), ("threading",)
    ),
    "parser": StateKind(
        "$ = configparser.ConfigParser()", "$.add_section(str(step))", "len($.sections())", imports=("configparser",)
    ),
    "hash": StateKind("$ = hashlib.sha256()", "$.update(bytes([step]))", "$.digest()[0] % 50", imports=("hashlib",)),
}
CHANGES = {
    "mask": StateKind(
        "mask = torch.arange(64).view(8, 8) % 3 > 0\nmodel.layers[0].weight.data *= mask\n"
        "model.layers[0].weight.register_hook(mask.mul)"
    ),
    "pruning": StateKind(
        'torch.nn.utils.prune.custom_from_mask(model.layers[0], "weight", torch.arange(64).view(8, 8) % 2)',
        imports=("torch.nn.utils.prune",),
    ),
    "forward-hook": StateKind("model.layers[0].register_forward_hook(lambda module, inputs, output: output / 2)"),
    "new-method": StateKind("model.layers.forward = lambda rows: model.layers[1](model.layers[0](rows).tanh())"),
    "new-module": StateKind("model.layers.append(torch.nn.LeakyReLU(0.5))"),
    "frozen-layer": StateKind("model.layers[0].requires_grad_(False)", ranks=1),
    "weight-decay": StateKind('optimizer.param_groups[0]["weight_decay"] = 1.0'),
    "step-hook": StateKind("optimizer.register_step_post_hook(lambda *_: model.layers[1].weight.data.mul_(0.9))"),
    "new-optimizer": StateKind("optimizer = torch.optim.Adam(model.parameters(), 0.03)", clients=_OWN_LOOPS),
    "scheduler": StateKind(
        "$ = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 0.8**count)", "$.step()", clients=_OWN_LOOPS
    ),
    "compression": StateKind(
        "from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook\n"
        "parallel.register_comm_hook(powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=3), "
        "powerSGD_hook.powerSGD_hook)",
        clients=(*_OWN_LOOPS, "protect"),
        ranks=2,
    ),
    "second-phase": StateKind("model.decay = 0.7\ntrainer.strategy.setup_optimizers(trainer)", clients=("lightning",)),
}
KINDS = VALUES | CHANGES
ORDINARY = ("number", "history", "window", "records", "array", "tensor", "average", "weight-decay")
"""The kinds that a healthy script may have in their smallest size, because the guides promise to restore them."""
PLACES = {"local": "{}", "global": "{}", "model": "model.{}", "helper": "helper.{}", "class": "Settings.{}"}
"""Where a script keeps a variable, and how it refers to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """A kind in one script.

    Attributes:
        onset: The step after which it is created, or 0 for the set-up.
        first_use: The step after which the loss reads it. After a late one, repeated steps cannot show its loss.
    """

    kind: str
    place: str
    size: int
    onset: int
    first_use: int

    @property
    def name(self) -> str:
        """The name of its variable."""
        return "kept_" + self.kind.replace("-", "_")

    def describe(self) -> str:
        """Return a summary, such as `records[320]@model:4..20`."""
        size = f"[{self.size}]" if self.size else ""
        if self.kind in CHANGES:
            return f"{self.kind}:{self.onset}"
        return f"{self.kind}{size}@{self.place}:{self.onset}..{self.first_use}"

    def render(self, piece: str) -> str:
        """Return a piece of source with this state's variable and size."""
        return piece.replace("$", PLACES[self.place].format(self.name)).replace("SIZE", str(self.size))
