"""The parameter server method: `synchronizer` is the entry point, `push_pull` the transport, `server` the update."""
