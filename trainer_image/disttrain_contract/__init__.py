"""Definitions that the operator and the worker runtime share: names, labels, environment, messages and exit codes.

Both the operator image and the trainer image contain this package, so it imports only the standard library.
"""
