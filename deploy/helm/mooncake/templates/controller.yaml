{{- if (.Values.controller).enabled }}
{{- $self := list . "controller" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
spec:
  replicas: {{ hasKey .Values.controller "replicas" | ternary .Values.controller.replicas 2 }}
  selector:
    matchLabels: {{- include "mooncake.selector" $self | nindent 6 }}
  template:
    metadata:
      labels: {{ include "mooncake.podLabels" $self }}
      annotations: {{ toJson (.Values.controller.podAnnotations | default dict) }}
    spec:
      {{- include "mooncake.pod" $self | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-controller
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {{ include "mooncake.selector" $self | fromYaml | toJson }}}
      containers:
        - name: controller
          {{- include "mooncake.image" . | nindent 10 }}
          command: [mooncake_kubernetes, controller]
          args:
            - --release={{ .Release.Name }}
            - --driver={{ include "mooncake.driver" . }}
            {{- range $ordinal, $id := .Values.master.ids }}
            - --master={{ int $id }}={{ include "mooncake.masterHost" (list $ $ordinal) }}
            {{- end }}
            {{- range $rule := .Values.controller.sources }}
            {{- range $namespace := $rule.namespaces }}
            {{- range $rule.allow }}
            - {{ printf "--allow-source=%s=%s" $namespace . | replace "$" "$$" | quote }}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- with .Values.controller.rackLabel }}
            - {{ print "--rack-label=" . | quote }}
            {{- end }}
            - --ca-secret={{ include "mooncake.secret" (list . "nodeTls") }}
            - --token-secret={{ include "mooncake.secret" (list . "adminToken") }}
            {{- if include "mooncake.generates" (list . "nodeTls") }}
            - --generate=tls
            - --ca-secret={{ .Release.Name }}-generated-node
            - --api-hosts={{ include "mooncake.serviceHosts" (list . "api") }}
            {{- range .Values.master.extraHosts }}
            - {{ print "--api-hosts=" . | quote }}
            {{- end }}
            - --hub-hosts={{ include "mooncake.nodeHosts" . }}
            {{- end }}
            {{- if include "mooncake.generates" (list . "adminToken") }}
            - --generate=token
            - --token-secret={{ .Release.Name }}-generated-admin-token
            {{- end }}
            - --http-address=0.0.0.0:9310
          {{- include "mooncake.statusPort" 9310 | nindent 10 }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          {{- include "mooncake.securityContext" list | nindent 10 }}
          resources: {{ toJson (.Values.controller.resources | default dict) }}
          volumeMounts:
            - {{ include "mooncake.apiMount" . }}
      volumes:
        {{- include "mooncake.apiVolume" . | nindent 8 }}
{{- end }}
