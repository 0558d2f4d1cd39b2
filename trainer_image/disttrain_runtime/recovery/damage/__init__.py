"""Finds NaN and differing replicas in the state of any training call. `check.Reviewer` uses it in each review.

- `values` tells damaged values from the infinities that a program intends.
- `loss_scale` finds the NaN gradients that `GradScaler` keeps out of the state.
- `trace` records on which rank a NaN begins, while the steps before it are repeated.
- `suspects` chooses the ranks to name.
- `detector` combines them into a `Finding`.
- `handler` reports the finding, and keeps the ranks at their sync point until the operator has decided.
"""
