{{- /*
RBAC can only allow the operator to write all pods of a namespace, or none. These policies narrow that, and hold even if
the operator is compromised. The operator applies podPermissions itself too, to explain a refusal before it creates pods.
*/}}

{{- /* A CEL expression for one field of podPermissions in the request's namespace. Takes (permissions, field, default). */}}
{{- define "disttrain.permission" -}}
{{- $permissions := index . 0 | default dict }}
{{- $field := index . 1 }}
{{- $default := index . 2 }}
{{- range $namespace, $entry := omit $permissions "*" -}}
request.namespace == {{ toJson $namespace }} ? {{ get ($entry | default dict) $field | default $default | toJson }} : {{ end -}}
{{ get (get $permissions "*" | default dict) $field | default $default | toJson }}
{{- end }}

{{- if .Values.admissionPolicy.enabled }}
{{- if semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version }}
{{- fail "admissionPolicy needs Kubernetes 1.30 or newer. Upgrade the cluster, or set admissionPolicy.enabled=false" }}
{{- end }}
{{- $name := include "disttrain.clusterRoleName" . }}
{{- $user := printf "system:serviceaccount:%s:%s" .Release.Namespace (include "disttrain.serviceAccountName" .) }}
{{- $permissions := .Values.podPermissions }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}-ownership
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      {{- $resources := dict "" (list "pods" "services" "persistentvolumeclaims") "networking.k8s.io" (list "networkpolicies") "policy" (list "poddisruptionbudgets") "kueue.x-k8s.io" (list "workloads" "workloads/status") }}
      {{- range $group := list "scheduling.k8s.io" "scheduling.x-k8s.io" "scheduling.volcano.sh" "scheduling.run.ai" }}
      {{- $_ := set $resources $group (list "podgroups") }}
      {{- end }}
      {{- range $group, $names := $resources }}
      - apiGroups: [{{ quote $group }}]
        apiVersions: ["*"]
        resources: {{ toJson $names }}
        operations: [CREATE, UPDATE, DELETE]
      {{- end }}
      - apiGroups: [disttrain.dev]
        apiVersions: ["*"]
        resources: [disttrainjobs]
        operations: [UPDATE]
  matchConditions:
    - name: operator
      expression: request.userInfo.username == {{ toJson $user }}
  variables:
    - name: kind
      expression: request.kind.kind
    - name: label
      expression: object.metadata.?labels[?'disttrain.dev/job'].orValue('')
    - name: owners
      expression: >-
        object.metadata.?ownerReferences.orValue([]).filter(o, o.kind == 'DistTrainJob' &&
        o.apiVersion.startsWith('disttrain.dev/') && o.?controller.orValue(false)).map(o, o.name)
    - name: spec
      expression: dyn(object).spec
  validations:
    - expression: request.operation != 'CREATE' || !(request.namespace in {{ toJson .Values.admissionPolicy.deniedNamespaces }})
      message: jobs cannot run in this namespace, because it is in the chart's admissionPolicy.deniedNamespaces
      reason: Forbidden
    # Either mark suffices here, because a user or the garbage collector may have removed the other.
    - expression: >-
        request.operation == 'CREATE' || variables.kind == 'DistTrainJob' ||
        oldObject.metadata.?labels[?'disttrain.dev/job'].hasValue() ||
        oldObject.metadata.?ownerReferences.orValue([]).exists(o, o.kind == 'DistTrainJob')
      message: the operator may change and delete only objects that belong to a DistTrainJob
      reason: Forbidden
    # A claim has no owner, because it outlives its job.
    - expression: >-
        request.operation != 'CREATE' || (variables.kind == 'PersistentVolumeClaim'
        ? object.metadata.name == variables.label + '-checkpoints' && !has(variables.spec.volumeName)
        : variables.kind == 'Pod'
        ? variables.label in variables.owners && object.metadata.name.startsWith(variables.label + '-')
        : size(variables.owners) == 1)
      message: the operator may create only objects that belong to a DistTrainJob
      reason: Forbidden
    - expression: >-
        request.operation != 'UPDATE' || variables.kind != 'Pod' ||
        (variables.spec.containers == dyn(oldObject).spec.containers &&
        variables.spec.?initContainers.orValue([]) == dyn(oldObject).spec.?initContainers.orValue([]) &&
        variables.spec.?schedulingGates.orValue([]) == dyn(oldObject).spec.?schedulingGates.orValue([]) &&
        [object, oldObject].all(pod, pod.metadata.?labels.orValue({}).all(key, key == 'disttrain.dev/rank-zero' ||
        object.metadata.?labels[?key] == oldObject.metadata.?labels[?key])))
      message: >-
        the operator may not change the containers, the scheduling gates or the labels of a pod, except for
        disttrain.dev/rank-zero
      reason: Forbidden
    - expression: >-
        request.operation != 'DELETE' || variables.kind != 'PersistentVolumeClaim' ||
        oldObject.metadata.?labels[?'disttrain.dev/delete-with-job'].orValue('') == 'true'
      message: the operator may delete only a claim that has the label disttrain.dev/delete-with-job=true
      reason: Forbidden
    - expression: >-
        request.operation != 'UPDATE' || variables.kind != 'PersistentVolumeClaim' ||
        (['volumeName', 'storageClassName', 'volumeAttributesClassName'].all(f,
        variables.spec[?f] == dyn(oldObject).spec[?f]) &&
        ['annotations', 'ownerReferences', 'finalizers'].all(f,
        dyn(object).metadata[?f] == dyn(oldObject).metadata[?f]) &&
        [object, oldObject].all(claim, claim.metadata.?labels.orValue({}).all(key,
        object.metadata.?labels[?key] == oldObject.metadata.?labels[?key] ||
        (key == 'disttrain.dev/delete-with-job' && !object.metadata.?labels[?key].hasValue()))) &&
        (variables.spec.resources == dyn(oldObject).spec.resources ||
        !quantity(variables.spec.resources.requests.storage).isGreaterThan(
        quantity({{ .Values.claimExpansionLimit | default "0" | toJson }}))))
      message: >-
        the operator may change only the size of a claim, up to the chart's claimExpansionLimit, and remove its label
        disttrain.dev/delete-with-job
      reason: Forbidden
    - expression: variables.kind != 'DistTrainJob' || variables.spec == dyn(oldObject).spec
      message: the operator may not change the spec of a job
      reason: Forbidden
    - expression: >-
        request.operation == 'DELETE' || (variables.kind == 'Service'
        ? variables.spec.?clusterIP.orValue('') == 'None' && !has(variables.spec.externalIPs) &&
        variables.spec.?selector[?'disttrain.dev/job'].orValue('') in variables.owners
        : variables.kind == 'NetworkPolicy'
        ? variables.spec.?podSelector.?matchLabels[?'disttrain.dev/job'].orValue('') in variables.owners &&
        variables.spec.policyTypes.all(t, t == 'Ingress')
        : variables.kind != 'PodDisruptionBudget' ||
        variables.spec.?selector.?matchLabels[?'disttrain.dev/job'].orValue('') in variables.owners)
      message: >-
        the operator's Services must be headless, its NetworkPolicies must be for ingress, and these and its
        PodDisruptionBudgets may select only the pods of their job
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}-pod-permissions
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [pods]
        operations: [CREATE]
  matchConditions:
    - name: operator
      expression: request.userInfo.username == {{ toJson $user }}
    - name: unprivileged-namespace
      expression: {{ printf "!(%s)" (include "disttrain.permission" (list $permissions "privileged" false)) | quote }}
  variables:
    {{- range $field, $default := dict "hostNetwork" false "hostIPC" false "root" false "hostPaths" (list) "capabilities" (list) }}
    - name: {{ $field }}
      expression: {{ include "disttrain.permission" (list $permissions $field $default) | quote }}
    {{- end }}
    - name: containers
      expression: object.spec.containers + object.spec.?initContainers.orValue([])
    - name: checkedContainers
      expression: variables.containers.filter(c, !(c.name in {{ toJson .Values.admissionPolicy.injectedContainers }}))
    - name: contexts
      expression: >-
        variables.containers.filter(c, has(c.securityContext)).map(c, dyn(c.securityContext)) +
        (has(object.spec.securityContext) ? [dyn(object.spec.securityContext)] : [])
  validations:
    - expression: >-
        variables.hostNetwork || (!object.spec.?hostNetwork.orValue(false) &&
        variables.containers.all(c, c.?ports.orValue([]).all(p, p.?hostPort.orValue(0) == 0)))
      message: the host's network and ports need hostNetwork in the chart's podPermissions for this namespace
      reason: Forbidden
    - expression: variables.hostIPC || !object.spec.?hostIPC.orValue(false)
      message: hostIPC needs hostIPC in the chart's podPermissions for this namespace
      reason: Forbidden
    # The API server itself rejects a path that contains "..".
    - expression: >-
        object.spec.?volumes.orValue([]).all(v, !has(v.hostPath) ||
        variables.hostPaths.exists(p, (v.hostPath.path + '/').startsWith(p.endsWith('/') ? p : p + '/')))
      message: a hostPath volume needs its path in hostPaths of the chart's podPermissions for this namespace
      reason: Forbidden
    - expression: >-
        '*' in variables.capabilities || variables.checkedContainers.all(c,
        c.?securityContext.?capabilities.?add.orValue([]).all(added, (variables.capabilities + ['NET_BIND_SERVICE'])
        .exists(name, name.upperAscii().replace('CAP_', '') == added.upperAscii().replace('CAP_', ''))))
      message: >-
        an added capability must be in capabilities of the chart's podPermissions for this namespace. For a container
        that a webhook injects, see admissionPolicy.injectedContainers
      reason: Forbidden
    # Without runAsUser, the image chooses the user, and only runAsNonRoot keeps it from choosing root.
    - expression: >-
        variables.root || variables.checkedContainers.all(c,
        !c.?securityContext.?allowPrivilegeEscalation.orValue(false) &&
        c.?securityContext.?runAsUser.or(object.spec.?securityContext.?runAsUser).orValue(
        c.?securityContext.?runAsNonRoot.or(object.spec.?securityContext.?runAsNonRoot).orValue(false) ? 1 : 0) != 0)
      message: >-
        a container that can run as root needs root in the chart's podPermissions for this namespace. For a container
        that a webhook injects, see admissionPolicy.injectedContainers
      reason: Forbidden
    - expression: >-
        !object.spec.?hostPID.orValue(false) && variables.contexts.all(s, !s.?privileged.orValue(false) &&
        s.?procMount.orValue('Default') == 'Default' && !s.?windowsOptions.?hostProcess.orValue(false))
      message: >-
        privileged mode, hostPID, procMount and hostProcess need privileged in the chart's podPermissions for this
        namespace
      reason: Forbidden
    # The SELinux types and the sysctls are those of the baseline Pod Security Standard.
    - expression: >-
        variables.contexts.all(s, s.?seccompProfile.?type.orValue('') != 'Unconfined' &&
        s.?appArmorProfile.?type.orValue('') != 'Unconfined' &&
        (!has(s.seLinuxOptions) || (!has(s.seLinuxOptions.user) && !has(s.seLinuxOptions.role) &&
        s.seLinuxOptions.?type.orValue('container_t') in
        ['container_t', 'container_init_t', 'container_kvm_t', 'container_engine_t'])) &&
        s.?sysctls.orValue([]).all(sysctl, sysctl.name in ['kernel.shm_rmid_forced', 'net.ipv4.ip_local_port_range',
        'net.ipv4.ip_local_reserved_ports', 'net.ipv4.ip_unprivileged_port_start', 'net.ipv4.ping_group_range',
        'net.ipv4.tcp_fin_timeout', 'net.ipv4.tcp_keepalive_intvl', 'net.ipv4.tcp_keepalive_probes',
        'net.ipv4.tcp_keepalive_time', 'net.ipv4.tcp_rmem', 'net.ipv4.tcp_syncookies', 'net.ipv4.tcp_wmem'])) &&
        (!has(object.metadata.annotations) || object.metadata.annotations.all(key,
        !key.startsWith('container.apparmor.security.beta.kubernetes.io/') ||
        object.metadata.annotations[key] != 'unconfined'))
      message: >-
        an unconfined seccomp or AppArmor profile, another SELinux type, user or role, and unsafe sysctls need
        privileged in the chart's podPermissions for this namespace
      reason: Forbidden
{{- range $policy := list "ownership" "pod-permissions" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-{{ $policy }}
  labels:
    {{- include "disttrain.labels" $ | nindent 4 }}
spec:
  policyName: {{ $name }}-{{ $policy }}
  validationActions: [Deny]
{{- end }}
{{- end }}
