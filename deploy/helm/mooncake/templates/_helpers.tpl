{{/* Templates that take a list expect (list $ COMPONENT), unless they say otherwise. */}}

{{- define "mooncake.selector" -}}
app.kubernetes.io/name: mooncake
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "mooncake.metadata" -}}
{{- $root := first . -}}
name: {{ $root.Release.Name }}-{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "mooncake.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* (list $ KEY), where KEY is in .Values.secrets */}}
{{- define "mooncake.secret" -}}
{{ get (first .).Values.secrets (last .) | default (printf "%s-%s" (first .).Release.Name (kebabcase (last .))) }}
{{- end }}

{{/* (list $ ORDINAL) */}}
{{- define "mooncake.masterHost" -}}
{{- $root := first . -}}
{{ $root.Release.Name }}-master-{{ last . }}.{{ $root.Release.Name }}-master.{{ $root.Release.Namespace }}.svc.{{ trimSuffix "." $root.Values.clusterDomain }}
{{- end }}

{{- define "mooncake.serviceHosts" -}}
{{- $root := first . -}}
{{- $name := printf "%s-%s" $root.Release.Name (last .) -}}
{{- $host := printf "%s.%s" $name $root.Release.Namespace -}}
{{ $name }},{{ $host }},{{ $host }}.svc,{{ $host }}.svc.{{ trimSuffix "." $root.Values.clusterDomain }}
{{- end }}

{{- /* The names in the nodes' certificate. */}}
{{- define "mooncake.nodeHosts" -}}
{{ include "mooncake.serviceHosts" (list . "hub") }},{{ include "mooncake.serviceHosts" (list . "node") }}
{{- end }}

{{- define "mooncake.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
image: "{{ .Values.image.repository }}:{{ kindIs "string" $tag | ternary $tag (int64 $tag) }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "mooncake.podLabels" -}}
{{ merge (include "mooncake.selector" . | fromYaml) ((get (first .).Values (last .)).podLabels | default dict) | toJson }}
{{- end }}

{{/* Takes $. Empty unless the chart creates one. Its name includes the namespace, because it has none. */}}
{{- define "mooncake.priorityClass" -}}
{{ if (.Values.priorityClass).create }}{{ .Release.Name }}.{{ .Release.Namespace }}{{ end }}
{{- end }}

{{/* Takes a Kubernetes quantity. Empty for a form that memory is not written in, such as 100m. */}}
{{- define "mooncake.bytes" -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $text := toString . }}
{{- $unit := regexFind "[A-Za-z]*$" $text }}
{{- with get $units $unit }}{{ mulf (trimSuffix $unit $text | float64) . | int64 }}{{ end }}
{{- end }}

{{/* Takes $. Empty for the namespace's default account, to which an installation may have bound a cloud identity. */}}
{{- define "mooncake.clientAccount" -}}
{{- $account := .Values.client.serviceAccount | default dict -}}
{{ .Values.client.serviceAccountName | default (empty (or $account.create $account.annotations) | ternary "" (print .Release.Name "-client")) }}
{{- end }}

{{- define "mooncake.pod" -}}
{{- $values := (first .).Values -}}
{{- $pod := pick (get $values (last .)) "nodeSelector" "tolerations" "affinity" "runtimeClassName" "priorityClassName" "serviceAccountName" -}}
{{- $_ := set $pod "nodeSelector" (merge (dict "kubernetes.io/os" "linux") ($pod.nodeSelector | default dict)) -}}
{{- if eq (last .) "client" -}}
{{- $_ := set $pod "serviceAccountName" (include "mooncake.clientAccount" (first .)) -}}
{{- end -}}
{{- $_ := set $pod "imagePullSecrets" $values.image.pullSecrets -}}
{{- if and (not $pod.priorityClassName) (not (has (last .) (list "engine" "backup" "drill"))) -}}
{{- $_ := set $pod "priorityClassName" (include "mooncake.priorityClass" (first .)) -}}
{{- /* Pods cannot end without the volume driver. The kubelet never evicts this class, and stops it last in a shutdown. */ -}}
{{- if and $pod.priorityClassName (eq (last .) "client") (include "mooncake.csi" (first .)) -}}
{{- $_ := set $pod "priorityClassName" "system-node-critical" -}}
{{- end -}}
{{- end -}}
# Service links such as MOONCAKE_MASTER_RPC_PORT=tcp://... would be read as settings.
enableServiceLinks: false
automountServiceAccountToken: false
{{- range $key, $value := $pod }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a list of capabilities. Kubernetes makes them effective only for root, so any implies user 0. */}}
{{- define "mooncake.securityContext" -}}
securityContext:
  runAsNonRoot: {{ empty . }}
  runAsUser: {{ empty . | ternary 10001 0 }}
  runAsGroup: 10001
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  seccompProfile: {type: RuntimeDefault}
  capabilities: {drop: [ALL], add: {{ toJson . }}}
{{- end }}

{{- define "mooncake.probes" -}}
startupProbe:
  httpGet: {path: /livez, port: https, scheme: HTTPS}
  periodSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: /livez, port: https, scheme: HTTPS}
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: https, scheme: HTTPS}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 2
{{- end }}

{{/* Takes the port on which mooncake_kubernetes serves its probes and metrics. */}}
{{- define "mooncake.statusPort" -}}
ports:
  - {name: http, containerPort: {{ . }}}
livenessProbe:
  httpGet: {path: /livez, port: http}
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 5
{{- end }}

{{- define "mooncake.storeVolume" -}}
- name: models
  hostPath: {path: {{ quote .Values.client.hostPath }}, type: DirectoryOrCreate}
{{- end }}

{{/* (list CHART_SETTINGS DEFAULTS USER_SETTINGS): a configuration file */}}
{{- define "mooncake.config" -}}
{{- $defaults := deepCopy (index . 1) }}
{{- range $key, $_ := last . }}
{{- $_ := unset $defaults (replace "-" "_" $key) }}
{{- if hasKey (first $) (replace "-" "_" $key) }}
{{- fail (printf "config.%s is set by the chart. Remove it, and see values.yaml for the matching value" $key) }}
{{- end }}
{{- end }}
{{- toYaml (merge (dict) (first .) (last .) $defaults) }}
{{- end }}

{{/* (list $ API_VERSION KIND NAME): not empty if that cluster-wide object exists and is not this release's. */}}
{{- define "mooncake.isForeign" -}}
{{- $release := (first .).Release }}
{{- $root := first . }}
{{- with lookup (index . 1) (index . 2) "" (last .) }}
{{- $owner := .metadata.annotations | default dict }}
{{- if not (hasKey $owner "meta.helm.sh/release-name") }}
{{- if not (include "mooncake.isAdopting" $root) }}true{{ end }}
{{- else if or (ne (get $owner "meta.helm.sh/release-name") $release.Name) (ne (get $owner "meta.helm.sh/release-namespace") $release.Namespace) }}true{{ end }}
{{- end }}
{{- end }}

{{/* Takes $. Not empty if the default driver is this release's, but was applied without Helm, as from `helm template`. */}}
{{- define "mooncake.isAdopting" -}}
{{- with (lookup "storage.k8s.io/v1" "CSIDriver" "" "mooncake.distribution").metadata }}
{{- if and (not (hasKey (.annotations | default dict) "meta.helm.sh/release-name")) (eq (get (.labels | default dict) "app.kubernetes.io/instance") $.Release.Name) }}
{{- /* The labels name no namespace. */}}
{{- if lookup "apps/v1" "DaemonSet" $.Release.Namespace (print $.Release.Name "-client") }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes $. A release gets a name of its own, and keeps it, if another one has the default. */}}
{{- define "mooncake.driver" -}}
{{- $default := "mooncake.distribution" }}
{{- $own := printf "%.30s-%.6s.%s" .Release.Name (print .Release.Name "/" .Release.Namespace | sha256sum) $default }}
{{- if .Values.driverName }}
{{- .Values.driverName }}
{{- else if or (lookup "storage.k8s.io/v1" "CSIDriver" "" $own) (include "mooncake.isForeign" (list . "storage.k8s.io/v1" "CSIDriver" $default)) }}
{{- $own }}
{{- else }}
{{- $default }}
{{- end }}
{{- end }}

{{/* Takes $. Not empty if the clients have the volume driver. Older kubelets cannot register it. */}}
{{- define "mooncake.csi" -}}
{{ if and (.Values.csi).enabled (semverCompare ">=1.29.0-0" .Capabilities.KubeVersion.Version) }}true{{ end }}
{{- end }}

{{/* (list $ KEY), where KEY is adminToken or nodeTls: not empty if the controller generates the token, or all certificates. */}}
{{- define "mooncake.generates" -}}
{{- $root := first . }}
{{- if and ($root.Values.controller).enabled (not (get $root.Values.secrets (last .))) }}
{{- if not (lookup "v1" "Secret" $root.Release.Namespace (include "mooncake.secret" .)) }}true{{ end }}
{{- end }}
{{- end }}

{{/* Takes $. Where a master's key may be, best first, with ID standing for its id. */}}
{{- define "mooncake.masterSecrets" -}}
{{- $name := include "mooncake.secret" (list . "masterTls") -}}
{{ $name }}-ID {{ $name }}{{ if include "mooncake.generates" (list . "nodeTls") }} {{ .Release.Name }}-generated-master-ID{{ end }}
{{- end }}

{{/* (list $ KEY GENERATED_SUFFIX): sources of a projected volume. A Secret that the user creates later overrides the generated one. */}}
{{- define "mooncake.secretSources" -}}
{{- $generates := include "mooncake.generates" (slice . 0 2) }}
{{- if $generates -}}
- secret: {name: {{ (first .).Release.Name }}-generated-{{ last . }}}
{{ end -}}
- secret: {name: {{ include "mooncake.secret" (slice . 0 2) | quote }}, optional: {{ not (empty $generates) }}}
{{- end }}

{{/* Access to the Kubernetes API, for single containers of a pod. */}}
{{- define "mooncake.apiVolume" -}}
- name: kubernetes-api
  projected:
    sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}

{{- define "mooncake.apiMount" -}}
{name: kubernetes-api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}
