"""The private names of torch that the runtime uses, by topic, so that a new release needs changes in one place.

`lazy` and `flight_recorder` do not import torch, so the agent may use them. Only a `Task` imports `sharding`. The other
modules may load in a script with an old torch, so they look up recent names only when they are called.

A subclass that overrides a private method of torch stays with its user, and marks the method with `@override`.
"""
