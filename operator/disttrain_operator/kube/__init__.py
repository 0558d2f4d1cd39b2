"""Access to the Kubernetes API server: the client, the cache of watched objects, and leader election."""
