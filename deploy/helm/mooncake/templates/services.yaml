apiVersion: v1
kind: Service
metadata: {{- include "mooncake.metadata" (list . "master") | nindent 2 }}
spec:
  clusterIP: None
  # Masters must resolve each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "mooncake.selector" (list . "master") | nindent 4 }}
  ports:
    - {name: rpc, port: 50051, targetPort: rpc}
    - {name: https, port: 9003, targetPort: https}
---
apiVersion: v1
kind: Service
metadata: {{- include "mooncake.metadata" (list . "api") | nindent 2 }}
  {{- with .Values.master.serviceAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.master.serviceType }}
  selector: {{- include "mooncake.selector" (list . "master") | nindent 4 }}
  ports:
    - {name: https, port: 9003, targetPort: https}
{{- /* These route a pod to the client on its own node. */}}
{{- $ports := dict "node" (dict "name" "https" "port" 9300) }}
{{- if .Values.hub.enabled }}
{{- $_ := set $ports "hub" (dict "name" "hub" "port" .Values.hub.port) }}
{{- end }}
{{- range $service, $port := $ports }}
---
apiVersion: v1
kind: Service
metadata: {{- include "mooncake.metadata" (list $ $service) | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  # A client without a master is not ready, but still serves its staged models and accepts engines' reports.
  publishNotReadyAddresses: true
  selector: {{- include "mooncake.selector" (list $ "client") | nindent 4 }}
  ports:
    - {name: {{ $port.name }}, port: {{ $port.port }}, targetPort: {{ $port.name }}}
{{- end }}
