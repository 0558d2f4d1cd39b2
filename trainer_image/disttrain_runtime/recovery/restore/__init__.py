"""Chooses the state from which new ranks continue, loads it, and decides whether they may keep it.

- `find`: chooses the newest state. `script_group` starts to fetch it during the script's set-up.
- `load`: the one place where state is restored.
- `edits`: what the user has changed since the state was saved.
- `lineage`: what is known about the training that has led to a state.
- `completeness`: keeps training from continuing with an incomplete state.
"""
