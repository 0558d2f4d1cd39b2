"""Gives a model's tensors their memory and their initial values, after a plan has decided which ones a rank holds.

- `materializer`: `Materializer`, which the plans use.
- `tensors`: the model's tensors and the places where its modules keep them.
- `initializer` and `pretrained`: the two sources of values for a model on the meta device.
"""
