"""The client of `TrainingSession` for a program's own loops. See docs/design/0066-resumable-loops.md.

```python
optimizer = AdamW(model.parameters())
for epoch in range(10):  # With `spec.recovery.resumeLoops`, a restarted script continues inside these loops.
    for batch in loader:
        compute_loss(model, batch).backward()
        optimizer.step()
```

The outermost loop that may train is one training call. It has a sync point between two iterations of the step loop. Its
position says how far each open loop is, and its state consists of the objects that their frames' variables refer to.

- `source`: finds the loops while the program's files are compiled. It runs before torch is imported.
- `attach`: begins a training call for an outermost loop.
- `call`: steps, sync points and checkpoints.
- `nest`, `updates`: the open loops, and the backward passes and updates that make a step.
- `state`, `position`: the state besides the weights, and the form in which it is saved.
- `resume`: the way of a new process to a position.
- `engines`: the updates of DeepSpeed.
- `cursor`: the position of an iterator, and of the data loaders behind it.
- `seek_time`: names the iterators that make a recovery slower the longer training has run.
- `sources`, `threads`: the iterators and queues in variables and objects, and the threads that fill those queues.
- `layers`: the objects that the generators between a loop and its loader share with the loop.
- `fallback`: where the loops continue if their exact position is lost.
- `initial_values`: undoes the script's own resume if that has gone beyond the position.
- `outputs`: gives the loop its folder back after the set-up has refused, numbered or dated it.

The parts that `protect` needs too are in `training_calls.loop_common`.
"""
