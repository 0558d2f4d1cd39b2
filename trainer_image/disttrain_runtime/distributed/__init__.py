"""Process groups, rendezvous and collective helpers."""
