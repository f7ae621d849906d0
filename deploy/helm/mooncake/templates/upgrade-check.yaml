{{- if not .Values.master.forceRestart }}
{{- $self := list . "upgrade-check" }}
{{- $podKey := include "mooncake.masterPodKey" . }}
{{- /* An upgrade that failed may have changed the ConfigMap, but not the StatefulSet. Only Helm itself can look. */}}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-master")).metadata }}
{{- $podKey = ternary $podKey "changed" (hasKey (.annotations | default dict) $podKey) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
  annotations:
    # Argo CD runs this before every sync, including the first. So the pod needs nothing that the chart creates.
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Argo CD would wait for ever for an image that does not exist.
  activeDeadlineSeconds: 240
  # Without Helm, this is an ordinary Job, which could not be applied again with another image.
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      # A service mesh's sidecar would keep the Job from ending.
      labels: {{ merge (dict "sidecar.istio.io/inject" "false") (include "mooncake.selector" $self | fromYaml) (.Values.master.podLabels | default dict) | toJson }}
      annotations: {linkerd.io/inject: disabled}
    spec:
      {{- $values := dict "image" .Values.image "master" (pick .Values.master "tolerations" "priorityClassName") }}
      {{- include "mooncake.pod" (list (dict "Values" $values "Release" .Release) "master") | nindent 6 }}
      {{- with .Values.master.nodeSelector }}
      # Only a preference, so that an upgrade works while the masters' nodes are missing.
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  {{- range $key, $value := . }}
                  - {key: {{ quote $key }}, operator: In, values: [{{ quote $value }}]}
                  {{- end }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: check
          {{- include "mooncake.image" . | nindent 10 }}
          # Kubernetes expands $(NAME) in arguments, and turns $$ into $.
          command: [sh, -c, {{ .Files.Get "upgrade-check.sh" | replace "$" "$$" | toJson }}]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - {name: POD_KEY, value: {{ $podKey }}}
            - {name: RESTORE_EPOCH, value: {{ .Values.master.restoreEpoch | default 0 | int64 | quote }}}
            - {name: STATEFUL_SET, value: {{ .Release.Name }}-master}
            - {name: POD_DOMAIN, value: {{ splitList "." (include "mooncake.masterHost" (list . 0)) | rest | join "." }}}
            - {name: REPLICAS, value: {{ len .Values.master.ids | quote }}}
          {{- include "mooncake.securityContext" list | nindent 10 }}
          # The smallest that the masters' pods already have, and so the namespace allows.
          resources: {{ ternary (.Values.controller).keyResources .Values.master.resources (not (empty (.Values.controller).enabled)) | default dict | toJson }}
          volumeMounts:
            - {name: installed, mountPath: /etc/mooncake/installed, readOnly: true}
      volumes:
        - name: installed
          configMap: {name: {{ .Release.Name }}-master, optional: true}
{{- end }}
