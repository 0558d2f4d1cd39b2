"""Whether the script of this process trains with Opacus. The instrumentation sets it, and the recovery reads it."""

is_private_script = False
"""Differential privacy does not cover the losses of such a script, so the runtime neither stores nor reports them."""
