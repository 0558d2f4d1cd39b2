"""Time to the same held-out loss for an unchanged script on a slow link."""
