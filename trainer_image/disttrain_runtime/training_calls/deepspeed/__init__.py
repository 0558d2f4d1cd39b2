"""The state of a DeepSpeed engine, for the integrations with Trainer and with loops. DeepSpeed is never imported.

DeepSpeed's own `save_checkpoint` is collective and needs pickle, and its load needs files and assigns master weights by
position. We read the engine's attributes instead, so only tested releases get snapshots. To add a release, give it an
overlay, run `test_zero_state.py` with it, and extend `VERSIONS`.

- `state`: this rank's weights and master weights, and the engine's counters.
- `support`: recognizes an engine, and says whether all of its state is known.
"""
