{{/* Takes $. The name includes the namespace, because the policy has none. */}}
{{- define "mooncake.rolloutPolicyName" -}}
{{ .Release.Name }}-master.{{ .Release.Namespace }}
{{- end }}

{{/* Takes $. Not empty if the chart creates the admission policy of rollout-policy.yaml. */}}
{{- define "mooncake.hasRolloutPolicy" -}}
{{- $isWanted := .Values.master.rolloutPolicy }}
{{- if not (kindIs "bool" $isWanted) }}
{{- $isWanted = or (.Values.controller).enabled (include "mooncake.csi" .) (include "mooncake.priorityClass" .) }}
{{- end }}
{{- $apis := .Capabilities.APIVersions }}
{{- $isServed := $apis.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy" }}
{{- /* Without a cluster, as in `helm template`, Helm knows no kinds. */}}
{{- if not (or $isServed ($apis.Has "apps/v1/StatefulSet")) }}
{{- $isServed = semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
{{- end }}
{{- if and $isWanted $isServed }}true{{ end }}
{{- end }}

{{/* Takes $. Not empty if the policy is already in force. Helm creates it only after it has changed the StatefulSet. */}}
{{- define "mooncake.isRolloutGuarded" -}}
{{- if include "mooncake.hasRolloutPolicy" . }}
{{- $api := "admissionregistration.k8s.io/v1" }}
{{- $name := include "mooncake.rolloutPolicyName" . }}
{{- if and (lookup $api "ValidatingAdmissionPolicy" "" $name) (lookup $api "ValidatingAdmissionPolicyBinding" "" $name) }}true{{ end }}
{{- end }}
{{- end }}

{{/* (list $ INSTALLED_STATEFUL_SET): not empty if this upgrade begins a restore, which restarts all masters. */}}
{{- define "mooncake.beginsRestore" -}}
{{- $epoch := (first .).Values.master.restoreEpoch | default 0 | int64 | toString }}
{{- $known := list "0" }}
{{- range (last .).spec.template.spec.initContainers }}
{{- if eq .name "restore" }}{{ $known = concat $known .args }}{{ end }}
{{- end }}
{{- if not (has $epoch $known) }}true{{ end }}
{{- end }}

{{/* (list $ INSTALLED_STATEFUL_SET): fails if a restart of the last master, with which a rollout begins, would cost the quorum. */}}
{{- define "mooncake.requireSpareMaster" -}}
{{- $set := (last .).metadata }}
{{- /* A master leaves the cluster before its pod is dropped, and joins it after its pod is added. */}}
{{- $count := min (last .).spec.replicas (len (first .).Values.master.ids) | int }}
{{- if ge $count 3 }}
{{- $down := list }}
{{- range $ordinal := until $count }}
{{- $name := printf "%s-%d" $set.name $ordinal }}
{{- $pod := lookup "v1" "Pod" $set.namespace $name }}
{{- $isReady := false }}
{{- range ($pod.status).conditions }}
{{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}{{ $isReady = true }}{{ end }}
{{- end }}
{{- if not $isReady }}{{ $down = append $down $name }}{{ end }}
{{- end }}
{{- $last := printf "%s-%d" $set.name (sub $count 1) }}
{{- $ready := sub $count (len $down) }}
{{- if and (not (has $last $down)) (eq $ready (div $count 2 | add1)) }}
{{- fail (printf "this upgrade would restart %s, which the cluster cannot spare while %d of %d masters are ready. Nothing was changed. Repair %s and upgrade again. To accept an outage, set master.forceRestart=true, and turn it off afterwards" $last $ready $count (join " or " $down)) }}
{{- end }}
{{- end }}
{{- end }}
