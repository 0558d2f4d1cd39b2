# Default values of the disttrain chart. values.schema.json describes and validates each one.

# Names
nameOverride: ""
fullnameOverride: ""
commonLabels: {}

# The operator's image
image:
  repository: local.invalid/disttrain/operator
  tag: ""  # Defaults to the chart's appVersion.
  digest: ""  # sha256:…; takes precedence over the tag.
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Worker pods copy the runtime from the operator's image in an init container, so they must be able to pull it.
runtimeImage:
  repository: ""  # Another repository with the same tag or digest. Defaults to image.repository.
  pullSecrets: []  # Names of Secrets that exist in every namespace with jobs.

# Defaults of `disttrain run` and `Client.train`
defaultImage: ""  # Defaults to the trainer image next to image.repository, with the same tag. With none, runs need --image.
defaultStorageClass: ""  # Preferably a class with ReadWriteMany. Defaults to the cluster's default class.
defaultStorage:  # A bucket instead of a claim, for clusters without ReadWriteMany storage.
  url: ""  # For example, s3://BUCKET/PREFIX.
  secret: ""  # A Secret in every namespace with jobs. Its keys are variables, such as AWS_ENDPOINT_URL and credentials.
  serviceAccount: ""  # A service account in every namespace with jobs that may access the bucket.

# One replica holds the Lease, and the other takes over within seconds if it fails. Both are Ready. The follower answers
# worker agents with 503, and they retry until they reach the leader.
replicaCount: 2

# Namespaces in which jobs are managed, each with its own Role. Empty means all namespaces, with one ClusterRole.
watchNamespaces: []

log:
  level: info
  format: json

leaderElection:
  leaseName: ""  # Defaults to the release's full name.

clusterDomain: cluster.local

# Jobs avoid nodes with recent failures for a few hours. Nodes in this list are exempt, and ["*"] exempts all.
trustedNodes: []

# Workers move off nodes that have one of these. With two empty lists, the operator gets no access to nodes.
unhealthyNodes:
  conditions:  # Type, which means Type=True, or Type=False.
    - KernelDeadlock  # node-problem-detector
    - ReadonlyFilesystem
    - AcceleratedHardwareReady=False  # Amazon EKS
    - GPUMissing  # AKS. Its XIDErrors is left out, because programs cause Xid errors too.
    - NVLinkStatusInactive
    - IBLinkFlapping
    - NebiusGPUError
  taints:  # key or key=value, with any effect.
    - disttrain.dev/unhealthy
    - sagemaker.amazonaws.com/node-health-status=Unschedulable  # HyperPod
    # The node is about to be removed.
    - ToBeDeletedByClusterAutoscaler
    - karpenter.sh/disrupted
    - cloud.google.com/impending-node-termination
    - aws-node-termination-handler/spot-itn
    - aws-node-termination-handler/asg-lifecycle-termination
    - aws-node-termination-handler/scheduled-maintenance

# A claim that was created for a job and is too small is expanded up to this size. "" turns that off.
claimExpansionLimit: 100Gi

# The longest time for which a job keeps its pods while it waits for corrected code. 0 turns that off.
maxHoldSeconds: 3600

# All pods of a job or none (docs/admin/scheduling.md)
gang:
  scheduler: kubernetes  # Or volcano, kai, coscheduling or none. kubernetes takes effect if the cluster serves PodGroups.
  schedulerName: ""  # Defaults to default-scheduler, volcano, kai-scheduler or scheduler-plugins-scheduler.
  timeoutSeconds: 60  # A job that cannot get all its pods releases the others after this time. 0 means never.
  recoveryTimeoutSeconds: 300  # The same for a job that has been training and cannot replace a lost pod.

jobDisruptionBudget:
  enabled: true  # A PodDisruptionBudget for each running job, so that a drain evicts one worker at a time.

# What worker pods may use beyond the `restricted` Pod Security Standard, by namespace. "*" applies to the namespaces
# that have no entry. The namespace's own Pod Security level applies as well. For example:
#   training: {hostNetwork: true, hostPaths: [/dev/infiniband], capabilities: [IPC_LOCK], root: true}
podPermissions: {}

# Set this if the cluster assigns user and group IDs to pods, as OpenShift does. No pod then asks for UID 1000.
assignedUserIds: false

# CustomResourceDefinitions
crds:
  enabled: true
  keep: true  # Keep the CRDs, and therefore all jobs, on `helm uninstall`.

# TLS certificate of the endpoint that worker agents connect to
tls:
  existingSecret: ""  # A Secret with tls.crt, tls.key and ca.crt. By default, the chart generates one.
  validityDays: 3650
  annotations: {}  # For the generated Secret.

stream:
  port: 8443
  annotations: {}  # For the Service.

metrics:
  maxJobs: 500  # Jobs with their own series, at most 24 each. 0 turns per-job metrics off.
  annotations: {}  # For the Service.
  podMonitor:
    enabled: false  # Requires the Prometheus Operator's CRDs.
    interval: 30s
    labels: {}
  serviceMonitor:
    enabled: false  # Requires the Prometheus Operator's CRDs.
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false  # Requires the Prometheus Operator's CRDs.
    labels: {}
  grafanaDashboard:
    enabled: false  # A ConfigMap that Grafana's dashboard sidecar loads.
    namespace: ""  # Defaults to the release's namespace.
    label: grafana_dashboard
    labelValue: "1"
    annotations: {}

rbac:
  create: true
  clientGroups: [system:authenticated]  # Who may read the ConfigMap disttrain-client, which tells the CLI the image.
  personas:
    create: true  # The ClusterRoles disttrain-viewer, -editor and -cluster-viewer for users.
    aggregate: true  # Aggregate viewer and editor into the built-in view, edit and admin roles.

serviceAccount:
  create: true
  name: ""
  annotations: {}

networkPolicy:
  enabled: true  # Allow ingress only from workers to the stream and from metricsFrom to the metrics.
  metricsFrom:  # NetworkPolicy peers, such as the pods of Prometheus. Empty means none.
    - namespaceSelector:
        matchLabels:
          disttrain.dev/metrics-reader: "true"

# Each job gets a NetworkPolicy that admits only its own pods.
jobNetworkPolicy:
  enabled: true
  extraIngress: []  # Further ingress rules for every job, such as one for Prometheus.

# A ValidatingAdmissionPolicy limits the operator's service account to the objects of jobs.
admissionPolicy:
  enabled: true
  deniedNamespaces: [kube-system, kube-public, kube-node-lease]  # The operator can create nothing in these.
  injectedContainers: []  # Containers that webhooks add and that may use root and capabilities, such as istio-init.

podDisruptionBudget:
  enabled: true  # Created only if there is more than one replica.
  maxUnavailable: 1

# The operator's pods. Their security context is fixed to the `restricted` Pod Security Standard.
resources:
  requests:
    cpu: 50m
    memory: 320Mi
  limits:
    memory: 3Gi
runAsUser: 1000  # Ignored with assignedUserIds.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
terminationGracePeriodSeconds: 30
extraEnv: []
