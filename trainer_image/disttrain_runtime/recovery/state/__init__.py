"""Decides whether a state is complete, and carries it to the next process.

- `carriers`: each reads and writes one kind of entry.
- `compare`: finds what training has changed and no carrier has, and compares that after a load.
- `bodies`: carries such a change if the object has a buffer, or gives pickle plain data.
- `places`: the walk to the objects that are compared. `samples` selects those of datasets.
- `reading`: the attributes, the body and the digest of any object.
- `exempt`: the one table of the objects that may differ.
- `rank_state`, `buffers`, `dtensors` and `stateful`: read and load a rank's random generators and weights, the buffers
  that training has changed, the shard of a `DTensor`, and an object with a `state_dict`.
"""
