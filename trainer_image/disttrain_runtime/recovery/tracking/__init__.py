"""Carries the training state that a framework's own checkpoint does not know about.

Such state is whatever changes and is reachable from the model, the loss, the trainer and its callbacks: an average of
the weights, a teacher, a queue of negatives, a counter. Read the modules in this order:

- `records`: `CheckedState`, with which the session saves that state and checks the state that a framework has loaded.
- `optimizers`: `OptimizerState`, which copies optimizers exactly and without their `state_dict` methods.
- `carried`: `CarriedState`, which exports and loads the tracked state.
- `tracker`: finds the entries that change, through the carriers in `state.carriers`. `roots` says where it starts.
- `watchers`: notice changes without copying unchanged values.
- `items`: does the same inside containers with very many items. `mapped` finds the data that is not read.
- `positions`: the position of a file or of a simple iterator.
- `holders`: the contents of a byte array, a queue, or a file or a database in memory.
- `outputs`: log files and the like inside an entry. `script_code` tells what depends on them.
- `encoding` and `decoding`: an entry as JSON and tensors, without pickle. `exact_encoding` is for optimizers.
- `tables`: the same for a Hugging Face dataset or a pandas frame that training has created.
- `functions`: the parts of a function that training has created.
- `credentials`: keeps tokens and passwords out of that JSON.
- `shares`: keeps a rank's own datasets after a resize.
- `storage`: lets tensors that shared memory share it again.
- `library_generators`: random number generators in the global variables of imported modules.
- `graph`: walks the objects, and names each by a path that is the same in every process.
- `kinds`: which objects hold training state. `plain` adds all others that consist of their attributes.
- `contents`: reads and writes an object of any kind.
- `classes`: the facts that a library's class reveals about its instances, such as that they are clients.
- `other_optimizers`: optimizers that step although no root leads to them.
- `untracked` and `schedules`: the parts of a set-up that training has replaced, which no load restores.
- `adapters`: state that is reached through methods instead of attributes, including `register_state`.
"""
