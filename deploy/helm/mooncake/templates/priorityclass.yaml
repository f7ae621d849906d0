{{- with include "mooncake.priorityClass" . }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ . }}
  labels: {{ (include "mooncake.metadata" (list $ "priority") | fromYaml).labels | toJson }}
value: {{ int $.Values.priorityClass.value }}
description: Mooncake's masters and clients, which other pods need for their models
{{- end }}
