"""Development tools: the local cluster, the demo, lock files and network fault injection. None of it is shipped."""
