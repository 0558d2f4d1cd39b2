"""Recognizes why pods are not scheduled. The operator and the SDK both use it."""

from collections.abc import Iterable, Mapping
from decimal import Decimal

Amounts = Mapping[str, Decimal]
"""Quantities by resource name, in cores, bytes or devices."""

ONE_NODE_FIXES = (
    "use a bucket (--storage s3://BUCKET/PREFIX, or spec.checkpoint.remote without a volume) or ReadWriteMany storage "
    "(--storage-class, --claim or spec.checkpoint.volume) to train on several nodes, or fit the job on one node with "
    "fewer or smaller workers or a larger node"
)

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


def describe_node_shortage(workers: int, requests: Amounts, nodes: Iterable[Amounts]) -> str | None:
    """Explain why workers that must share a node fit on none, even if it is empty.

    Args:
        workers: The number of workers without which the job cannot train.
        requests: The resources that each of them requests. All amounts are positive.
        nodes: The allocatable resources of each node.

    Returns:
        None if they fit. Also None if not even one worker fits, because shared storage would not help then.
    """
    if not requests:
        return None
    capacities = (min((int(node.get(name, 0) / n), name) for name, n in requests.items()) for node in nodes)
    capacity, resource = max(capacities, default=(0, ""))
    if not 0 < capacity < workers:
        return None
    return (
        f"{workers} workers must share one node, because the job's claim is not ReadWriteMany, but no node has enough "
        f"{resource} for more than {capacity}"
    )
