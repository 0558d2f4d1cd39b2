"""Determines why a rank exited, from its exit status and stderr. Start reading at `classify`."""
