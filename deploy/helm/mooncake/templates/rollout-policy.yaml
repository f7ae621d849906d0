{{- /* A StatefulSet with parallel pods restarts its last pod without looking at the others or at its disruption budget. */}}
{{- if include "mooncake.hasRolloutPolicy" . }}
{{- $self := list . "master" }}
{{- $name := include "mooncake.rolloutPolicyName" . }}
{{- /* Both objects outlive the release: an API server stops updating its cache of budgets once no binding uses it (kubernetes#130887). */}}
{{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
{{- $metadata := dict "name" $name "labels" (include "mooncake.metadata" $self | fromYaml).labels "annotations" $keep }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{ toJson $metadata }}
spec:
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods], scope: Namespaced}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    objectSelector:
      matchLabels: {{- include "mooncake.selector" $self | nindent 8 }}
  matchConditions:
    # Where all controllers share one user, those that clean up after a deleted owner or namespace set a propagation policy.
    - name: by-the-statefulset
      expression: >-
        request.userInfo.username == "system:serviceaccount:kube-system:statefulset-controller" ||
        request.userInfo.username == "system:kube-controller-manager" && !has(request.options.propagationPolicy)
    - name: pod-is-ready
      expression: >-
        !has(oldObject.metadata.deletionTimestamp) && has(oldObject.status.conditions) &&
        oldObject.status.conditions.exists(c, c.type == "Ready" && c.status == "True")
  variables:
    - name: isForced
      expression: params.metadata.?annotations["mooncake.distribution/force-restart"].orValue("") == "true"
    - name: isScaledToZero
      expression: has(params.status.observedGeneration) && params.status.expectedPods == 0
    # The budget allows one missing master, but five or more masters can spare a second.
    - name: canSpare
      expression: >-
        params.status.disruptionsAllowed > 0 ||
        params.status.expectedPods >= 5 && params.status.currentHealthy - 1 > params.status.expectedPods / 2
  validations:
    - expression: variables.canSpare || variables.isForced || variables.isScaledToZero
      reason: Forbidden
      messageExpression: >-
        "the cluster cannot spare " + oldObject.metadata.name + " while " + string(params.status.currentHealthy) + " of " +
        string(params.status.expectedPods) + " masters are ready. The rollout continues when the others are ready: repair them, " +
        "or delete the pod of one that needs this change. To accept an outage, set master.forceRestart=true"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{ toJson $metadata }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
  paramRef:
    name: {{ .Release.Name }}-master
    namespace: {{ quote .Release.Namespace }}
    # The policy has no effect after an uninstall.
    parameterNotFoundAction: Allow
{{- end }}
