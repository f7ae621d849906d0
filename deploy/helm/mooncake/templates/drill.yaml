{{- if (.Values.drill).enabled }}
{{- $self := list . "drill" }}
{{- $drill := .Values.drill }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
  annotations:
    helm.sh/hook: test
spec:
  # A second attempt would take another leader away from a cluster that has just failed.
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "mooncake.podLabels" $self }}
      annotations: {{ toJson ($drill.podAnnotations | default dict) }}
    spec:
      {{- include "mooncake.pod" $self | nindent 6 }}
      restartPolicy: Never
      securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: drill
          {{- include "mooncake.image" . | nindent 10 }}
          command: [mooncakectl, cluster, drill, --yes]
          args: {{ $drill.args | default list | toStrings | toJson }}
          env:
            - {name: MOONCAKE_ENDPOINTS, value: "https://{{ .Release.Name }}-api.{{ .Release.Namespace }}.svc:9003"}
            - {name: MOONCAKE_CA_FILE, value: /etc/mooncake/tls/ca.crt}
            - {name: MOONCAKE_TOKEN_FILE, value: /etc/mooncake/admin/token}
          {{- include "mooncake.securityContext" list | nindent 10 }}
          resources: {{ toJson ($drill.resources | default dict) }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/mooncake/tls/ca.crt, subPath: ca.crt, readOnly: true}
            - {name: admin, mountPath: /etc/mooncake/admin, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: tls
          projected:
            sources: {{- include "mooncake.secretSources" (list . "nodeTls" "node") | nindent 14 }}
        - name: admin
          projected:
            defaultMode: 0440
            sources: {{- include "mooncake.secretSources" (list . "adminToken" "admin-token") | nindent 14 }}
{{- end }}
