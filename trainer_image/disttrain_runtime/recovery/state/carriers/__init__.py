"""The ways in which an entry of the tracked state is found, read and written. `base.Carrier` is their interface."""
