"""Follows the DeepSpeed engines of a loop.

```python
engine, *_ = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=config)
for batch in loader:
    engine.backward(engine(batch))
    engine.step()  # This updates only at the end of an accumulation, and may call its optimizer several times.
```
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch.optim import Optimizer

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.training_calls.deepspeed.private_api import UPDATE
from disttrain_runtime.training_calls.deepspeed.state import ZeroState

_Listener = Callable[[Optimizer], None]

_UPDATE = Patch("deepspeed.runtime.engine:DeepSpeedEngine._take_model_step", feature=Feature.LOOPS, scope=Scope.BLOCK)


@contextmanager
def report_updates(engines: Sequence[ZeroState], begin: _Listener, end: _Listener) -> Iterator[None]:
    """Report each update of an engine as one step of its optimizer.

    ZeRO calls that optimizer once for each group, and not at all after an overflow.
    """

    def update(optimizer: Optimizer, original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        begin(optimizer)
        result = original(*args, **kwargs)
        end(optimizer)
        return result

    with ExitStack() as patches:
        for each in engines:
            patches.enter_context(_UPDATE.apply(partial(update, each.optimizer), owner=each.engine, name=UPDATE))
        yield
