{{- if .Values.engine.enabled }}
{{- $self := list . "engine" }}
{{- $engine := .Values.engine }}
{{- $_ := required "engine.enabled needs engine.container.image" $engine.container.image }}
{{- $csi := include "mooncake.csi" . }}
{{- if eq (empty $engine.pin) (empty $engine.model) }}
{{- fail "engine.enabled needs engine.model or engine.pin, but not both" }}
{{- else if and $engine.pin (not $csi) }}
{{- fail "engine.pin needs csi.enabled and Kubernetes 1.29" }}
{{- end }}
{{- $mounts := list (dict "name" "model" "mountPath" "/model") }}
{{- if $engine.model }}
{{- $mounts = append $mounts (dict "name" "models" "mountPath" .Values.client.hostPath "readOnly" true) }}
{{- end }}
{{- if $csi }}
{{- $mounts = append $mounts (dict "name" "current-model" "mountPath" "/model/current" "readOnly" true) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $engine.replicas }}
  progressDeadlineSeconds: {{ $engine.progressDeadlineSeconds | default 3600 | int }}
  {{- with $engine.strategy }}
  strategy: {{ toJson . }}
  {{- end }}
  selector:
    matchLabels: {{- include "mooncake.selector" $self | nindent 6 }}
  template:
    metadata:
      labels: {{ include "mooncake.podLabels" $self }}
      {{- /* The cluster autoscaler keeps a node whose pods have other local volumes. */}}
      {{- $evictable := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" (empty $engine.model | ternary "model" "model,models") }}
      annotations: {{ merge (dict) ($engine.podAnnotations | default dict) $evictable | toJson }}
    spec:
      {{- include "mooncake.pod" $self | nindent 6 }}
      {{- with $engine.seLinuxOptions }}
      securityContext:
        seLinuxOptions: {{ toJson . }}
      {{- end }}
      {{- if not $csi }}
      initContainers:
        # Reads the node's store, so it needs no token and no master.
        - name: wait-for-model
          {{- include "mooncake.image" . | nindent 10 }}
          command: [sh, -ec, 'path=$$(mooncakectl wait "$@"); ln -sfn "$path" /model/current', sh]
          args:
            - {{ quote $engine.model }}
            - {{ print "--root=" .Values.client.hostPath | quote }}
            - {{ print "--max-wait=" $engine.deadline | quote }}
          {{- include "mooncake.securityContext" list | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts: {{ toJson $mounts }}
      {{- end }}
      containers:
        {{- $allMounts := concat $mounts ($engine.container.volumeMounts | default list) }}
        - {{- merge (dict "volumeMounts" $allMounts) $engine.container (dict "name" "engine") | toYaml | nindent 10 }}
      volumes:
        {{- if $csi }}
        - name: current-model
          csi:
            driver: {{ include "mooncake.driver" . }}
            readOnly: true
            volumeAttributes: {{ pick $engine (empty $engine.pin | ternary "model" "pin") | toJson }}
        {{- end }}
        {{- if $engine.model }}
        {{- include "mooncake.storeVolume" . | nindent 8 }}
        {{- end }}
        - {name: model, emptyDir: {}}
        {{- range $engine.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
