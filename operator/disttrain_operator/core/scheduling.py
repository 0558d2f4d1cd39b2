"""Recognizes why pods are not scheduled. The operator and the SDK both use it."""

PODS_RELEASED = "PodsReleased"
"""The reason of the Admitted condition of a job that has given up its pods because it could not get all of them."""

_VOLUME_WAIT_MESSAGES = (
    "unbound immediate PersistentVolumeClaims",
    "binding volumes: ",  # Binding has timed out.
    'plugin "VolumeBinding": Operation cannot be fulfilled',  # Several pods have tried to bind one claim at once.
)


def is_volume_wait(message: str, own_claim: str | None = None) -> bool:
    """Return whether a message of the scheduler means only that a claim has no volume yet.

    Args:
        message: The message of a PodScheduled condition or a FailedScheduling event.
        own_claim: The job's checkpoint claim. The scheduler can see a new pod before it sees that claim.
    """
    is_unseen = bool(own_claim) and f'persistentvolumeclaim "{own_claim}" not found' in message
    return is_unseen or any(text in message for text in _VOLUME_WAIT_MESSAGES)
