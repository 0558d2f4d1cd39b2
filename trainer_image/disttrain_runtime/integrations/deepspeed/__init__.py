"""The state of a DeepSpeed engine, for the integrations with Trainer and with loops. DeepSpeed is never imported.

See docs/design/0072-zero-state.md.

- `state`: this rank's weights and master weights, and the engine's counters.
- `support`: recognizes an engine, and says whether all of its state is known.
"""
