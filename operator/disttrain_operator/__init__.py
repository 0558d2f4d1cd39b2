"""The Kubernetes operator for DistTrainJobs.

`handlers` puts watch events into a cache and job keys into the `workqueue`. For each key, `reconciler` observes the
job, calls the pure planner in `core`, and applies the result with `manifests` and `kube`. `agent_server` exchanges
reports and assignments with the agents in the worker pods. `process` wires these together.

Start reading at `core/plan.py`.
"""
