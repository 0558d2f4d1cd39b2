# Alerts about the operator and about jobs. docs/admin/monitoring.md, "Alerts", explains how to respond.
groups:
  - name: disttrain
    rules:
      - alert: DisttrainNoLeader
        # One expression covers both absent and idle replicas, so that a crash loop does not keep resetting `for`.
        # The namespace excludes the leaders of other releases.
        expr: (sum(disttrain_leader{namespace="RELEASE_NAMESPACE"}) or vector(0)) < 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The disttrain operator has no leader.
          description: Running jobs continue, but no job is started or recovered.
      - alert: DisttrainWatchMissedEvents
        # Counts samples over 30 minutes, because the operator restarts itself after two minutes and resets the gauge.
        expr: count_over_time((max(disttrain_watch_missed_objects) > 0)[30m:30s]) >= 3
        labels: {severity: critical}
        annotations:
          summary: The operator's watches miss changes.
          description: Objects changed without a watch event. The operator should restart itself.
      - alert: DisttrainQueueStuck
        expr: max(disttrain_workqueue_oldest_seconds) > 120
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A job has waited for more than two minutes for the operator.
          description: "The slowest job has waited for {{ $value }} s."
      - alert: DisttrainReconcileErrors
        expr: sum(rate(disttrain_workqueue_retries_total[10m])) > 0.03
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Reconciling some jobs fails repeatedly.
          description: "{{ $value }} reconciliations fail per second. The operator's log names the jobs."
      - alert: DisttrainApiErrors
        # Excludes creates that a quota or Pod Security rejects. Those are retried and shown in the job's conditions.
        expr: >-
          sum by (verb, resource, code) (rate(disttrain_api_requests_total{code=~"0|403|5.."}[10m])
          unless rate(disttrain_api_requests_total{verb="create",code="403",resource=~"pods|services|persistentvolumeclaims"}[10m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The operator's API requests are failing.
          description: "{{ $labels.verb }} {{ $labels.resource }} returns {{ $labels.code }}."
      - alert: DisttrainManyLostPods
        expr: sum(increase(disttrain_job_recoveries_total{reason=~"Node|PodLost"}[1h])) > 10
        labels: {severity: warning}
        annotations:
          summary: Many jobs restarted in the last hour because pods or nodes were lost.
          description: "{{ $value }} restarts. They do not count toward the jobs' restart limits, but they cost time. Check the nodes."
      - alert: DisttrainJobMetricsOmitted
        # Finished jobs are expected to lose their series, and a limit of 0 turns per-job metrics off on purpose.
        expr: max(disttrain_job_metrics_omitted_jobs{finished="false"} and ignoring (finished) disttrain_job_metrics_limit > 0) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Some unfinished jobs have no metrics.
          description: "{{ $value }} jobs exceed the chart value metrics.maxJobs. Dashboards and alerts do not see them."
      - alert: DisttrainJobWaitingForFix
        # There is no delay, because a job that waits for corrected code holds its GPUs, and then fails.
        expr: >-
          max by (job_namespace, job_name, reason) (disttrain_training_failure)
          and on (job_namespace, job_name) disttrain_training_state{state="WaitingForFix"}
          or max by (job_namespace, job_name, reason)
          (label_replace(disttrain_training_state{state="UploadBlocked"}, "reason", "$1", "state", "(.+)"))
        labels: {severity: warning}
        annotations:
          summary: A job cannot continue until someone fixes its program or its outputs.
          description: "Job {{ $labels.job_namespace }}/{{ $labels.job_name }} waits for a fix after {{ $labels.reason }}."
      - alert: DisttrainJobFailed
        expr: >-
          max by (job_namespace, job_name, reason) (disttrain_training_failure)
          and on (job_namespace, job_name) disttrain_training_state{state="Failed"}
        labels: {severity: warning}
        annotations:
          summary: A job has failed, and will not be restarted.
          description: "Job {{ $labels.job_namespace }}/{{ $labels.job_name }} has failed with {{ $labels.reason }}."
      - alert: DisttrainJobNotRecoverable
        # A short job has little to lose.
        expr: max by (job_namespace, job_name, reason) (disttrain_training_unrecoverable)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A failure would send a job's training back, or stop it.
          description: "Job {{ $labels.job_namespace }}/{{ $labels.job_name }} is not recoverable: {{ $labels.reason }}."
      - alert: DisttrainResultProblem
        # The delay leaves time for a recovery to repair NaN weights.
        expr: max by (job_namespace, job_name, reason) (disttrain_training_result_problem) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The model of a job may be wrong, even if the job has succeeded.
          description: "Job {{ $labels.job_namespace }}/{{ $labels.job_name }} has the problem {{ $labels.reason }}."
