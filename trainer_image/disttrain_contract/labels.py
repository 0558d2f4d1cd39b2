"""The API group, resource names, labels and annotations. No other module spells out these strings."""

GROUP = "disttrain.dev"
VERSION = "v1alpha1"
API_VERSION = f"{GROUP}/{VERSION}"
KIND = "DistTrainJob"
PLURAL = "disttrainjobs"
SINGULAR = "disttrainjob"
SHORT_NAME = "dtj"
RUNTIME, CLUSTER_RUNTIME = "TrainRuntime", "ClusterTrainRuntime"
RUNTIME_PLURALS = {RUNTIME: "trainruntimes", CLUSTER_RUNTIME: "clustertrainruntimes"}

JOB = f"{GROUP}/job"
"""Label on every child object, with the job's name. The operator watches only pods that have it."""
WORKER_INDEX = f"{GROUP}/worker-index"
INCARNATION = f"{GROUP}/incarnation"
"""Label with the incarnation for which a pod was created. Its agent may since have joined later ones."""
JOB_UID = f"{GROUP}/job-uid"
"""Annotation that distinguishes a job's children from those of a deleted job with the same name."""
SPEC_GENERATION = f"{GROUP}/generation"
"""Annotation with the generation of the job spec from which a pod was built."""

DRILL = f"{GROUP}/drill"
"""Job annotation with the `DrillMarker` of a running drill, or with the result of a completed one."""

MANAGED_BY = "app.kubernetes.io/managed-by"
COMPONENT = "app.kubernetes.io/component"
MANAGER = "disttrain-operator"
