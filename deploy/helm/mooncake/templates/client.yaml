{{- $self := list . "client" }}
{{- $client := .Values.client }}
{{- $rdma := .Values.rdma.enabled }}
{{- $csi := include "mooncake.csi" . }}
{{- $kubeletDir := (.Values.csi).kubeletDir | default "/var/lib/kubelet" | clean }}
{{- $masters := list }}
{{- range $ordinal, $_ := .Values.master.ids }}
{{- $masters = append $masters (printf "%s:50051" (include "mooncake.masterHost" (list $ $ordinal))) }}
{{- end }}
{{- $settings := dict
  "cluster_id" .Values.clusterId
  "masters" $masters
  "root" $client.hostPath
  "allow_source" $client.allowSource
  "data_address" "0.0.0.0:50052"
  "http_address" "0.0.0.0:9300"
  "transport" (ternary "auto" "tcp" $rdma)
  "tls_ca_file" "/etc/mooncake/tls/ca.crt"
  "tls_cert_file" "/etc/mooncake/tls/node.crt"
  "tls_key_file" "/etc/mooncake/tls/node.key"
  "require_token" true }}
{{- if $client.acceptPushes }}
{{- $_ := set $settings "allow_source" (append ($client.allowSource | default list) "push://") }}
{{- end }}
{{- if .Values.hub.enabled }}
{{- $_ := set $settings "hub_address" (printf "0.0.0.0:%d" (int .Values.hub.port)) }}
{{- end }}
{{- $keys := dict }}
{{- range $client.trustedKeys }}
{{- $file := print .name ".pub" }}
{{- if ne (get $keys $file | default .pem) .pem }}
{{- fail (print "client.trustedKeys: two different keys are called " .name) }}
{{- end }}
{{- $_ := set $keys $file .pem }}
{{- $value := print (ternary "" (print .prefix "=") (empty .prefix)) "/etc/mooncake/config/" $file }}
{{- $_ := set $settings "trusted_key" (append ($settings.trusted_key | default list) $value) }}
{{- end }}
{{- range $at, $credentials := $client.sourceCredentials }}
{{- $value := printf "%s=/etc/mooncake/credentials/%d" $credentials.prefix $at }}
{{- $_ := set $settings "source_credentials" (append ($settings.source_credentials | default list) $value) }}
{{- end }}
{{- $defaults := dict }}
{{- $resources := deepCopy ($client.resources | default dict) }}
{{- $request := ($resources.requests).memory }}
{{- $limit := ($resources.limits).memory | default "none" | include "mooncake.bytes" }}
{{- /* Otherwise the client takes a quarter of the machine's memory or of the limit, which is at least the default request. */}}
{{- $hasBudget := or $request (and $limit (lt (int64 $limit) 2147483648)) }}
{{- if and $resources (not $request) }}
{{- $request = min 536870912 ($limit | default 536870912) | toString }}
{{- $resources = merge $resources (dict "requests" (dict "memory" (ternary "512Mi" $request (eq $request "536870912")))) }}
{{- end }}
{{- with and $hasBudget (include "mooncake.bytes" $request) }}
{{- $budget := int64 . }}
{{- /* The limit also covers socket buffers and dirty pages. */}}
{{- with $limit }}
{{- $budget = min $budget (div (mul . 3) 4) }}
{{- end }}
{{- /* The client needs 128 MiB. */}}
{{- $_ := set $defaults "memory_budget" (max $budget 134217728) }}
{{- end }}
{{- $userConfig := deepCopy ($client.config | default dict) }}
{{- if hasKey $userConfig "min-free" }}
{{- $_ := unset $userConfig "min_free" }}
{{- end }}
{{- if (.Values.controller).enabled }}
{{- /* Lets the controller remove a node whose Node it never saw. */}}
{{- $marker := "mooncake.distribution/kubernetes" }}
{{- $labels := $userConfig.label | default dict }}
{{- if kindIs "map" $labels }}
{{- $_ := set $userConfig "label" (set $labels $marker "true") }}
{{- else }}
{{- $_ := set $userConfig "label" (append (toStrings $labels) (print $marker "=true")) }}
{{- end }}
{{- end }}
{{- $config := include "mooncake.config" (list $settings $defaults $userConfig) }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
data:
  client.yaml: | {{- $config | nindent 4 }}
  {{- range $file, $pem := $keys }}
  {{ $file }}: {{ toJson $pem }}
  {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "mooncake.selector" $self | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: {{ $client.maxUnavailable }}}
  template:
    metadata:
      labels: {{ include "mooncake.podLabels" $self }}
      {{- /* The cluster autoscaler would evict the volume driver together with the pods that need it to unmount. */}}
      {{- $stays := empty $csi | ternary dict (dict "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false") }}
      annotations: {{ merge (dict "checksum/config" (sha256sum (print $config (values $keys | sortAlpha | join ""))) "kubectl.kubernetes.io/default-container" "client") ($client.podAnnotations | default dict) $stays | toJson }}
    spec:
      {{- include "mooncake.pod" $self | nindent 6 }}
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        {{- with $client.seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
      {{- if or $rdma $client.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- if $client.chownHostPath }}
      initContainers:
        # fsGroup does not apply to hostPath volumes.
        - name: chown
          {{- include "mooncake.image" . | nindent 10 }}
          command: [chown, "10001:10001", {{ quote $client.hostPath }}]
          {{- include "mooncake.securityContext" (list "CHOWN") | nindent 10 }}
          resources: {{ toJson $resources }}
          volumeMounts:
            - {name: models, mountPath: {{ quote $client.hostPath }}}
      {{- end }}
      containers:
        - name: client
          {{- include "mooncake.image" . | nindent 10 }}
          {{- if $rdma }}
          # Starts as root only to pass IPC_LOCK on to user 10001.
          command: [setpriv, --reuid=10001, --inh-caps=+ipc_lock, --ambient-caps=+ipc_lock, mooncake_client]
          {{- include "mooncake.securityContext" (list "IPC_LOCK" "SETUID") | nindent 10 }}
          resources: {{ merge (deepCopy $resources) (dict "limits" (dict .Values.rdma.resource 1)) | toJson }}
          {{- else }}
          command: [mooncake_client]
          {{- include "mooncake.securityContext" list | nindent 10 }}
          resources: {{ toJson $resources }}
          {{- end }}
          args:
            - --config=/etc/mooncake/config/client.yaml
            # The id stays with the node and its disk; the address changes with the pod.
            - --node-id=$(NODE_NAME):50052
            - --advertise-address=$(POD_IP):50052
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- range $client.env }}
            - {{ toJson . }}
            {{- end }}
          envFrom: {{ toJson $client.envFrom }}
          ports:
            - {name: data, containerPort: 50052}
            - {name: https, containerPort: 9300}
            {{- if .Values.hub.enabled }}
            - {name: hub, containerPort: {{ .Values.hub.port }}}
            {{- end }}
          {{- include "mooncake.probes" . | nindent 10 }}
          volumeMounts:
            - {name: models, mountPath: {{ quote $client.hostPath }}}
            - {name: config, mountPath: /etc/mooncake/config, readOnly: true}
            - {name: tls, mountPath: /etc/mooncake/tls, readOnly: true}
            {{- range $at, $_ := $client.sourceCredentials }}
            - {name: credentials-{{ $at }}, mountPath: /etc/mooncake/credentials/{{ $at }}, readOnly: true}
            {{- end }}
            {{- range $client.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- if $csi }}
        - name: volumes
          {{- include "mooncake.image" . | nindent 10 }}
          command: [mooncake_kubernetes, volumes]
          args:
            - --driver={{ include "mooncake.driver" . }}
            - {{ print "--root=" $client.hostPath | quote }}
            - {{ print "--kubelet-dir=" $kubeletDir | quote }}
            {{- $port := .Values.csi.port | default 9310 | int }}
            - --http-address=0.0.0.0:{{ $port }}
          {{- include "mooncake.statusPort" $port | nindent 10 }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          # Only a privileged container may propagate its mounts to the node.
          securityContext: {privileged: true, runAsUser: 0, readOnlyRootFilesystem: true}
          resources: {{ toJson (.Values.csi.resources | default dict) }}
          volumeMounts:
            - {name: models, mountPath: {{ quote $client.hostPath }}}
            - {name: kubelet-pods, mountPath: {{ print $kubeletDir "/pods" | quote }}, mountPropagation: Bidirectional}
            - {name: kubelet-plugins, mountPath: {{ print $kubeletDir "/plugins_registry" | quote }}}
            - {{ include "mooncake.apiMount" . }}
        {{- end }}
      volumes:
        {{- include "mooncake.storeVolume" . | nindent 8 }}
        - name: config
          configMap: {name: {{ .Release.Name }}-client}
        - name: tls
          projected:
            defaultMode: 0440
            sources: {{- include "mooncake.secretSources" (list . "nodeTls" "node") | nindent 14 }}
              # The names that cert-manager uses.
              - secret:
                  name: {{ include "mooncake.secret" (list . "nodeTls") | quote }}
                  optional: true
                  items: [{key: tls.crt, path: node.crt}, {key: tls.key, path: node.key}]
        {{- if $csi }}
        - name: kubelet-pods
          hostPath: {path: {{ print $kubeletDir "/pods" | quote }}, type: Directory}
        - name: kubelet-plugins
          hostPath: {path: {{ print $kubeletDir "/plugins_registry" | quote }}, type: Directory}
        {{- include "mooncake.apiVolume" . | nindent 8 }}
        {{- end }}
        {{- range $at, $credentials := $client.sourceCredentials }}
        - name: credentials-{{ $at }}
          secret: {secretName: {{ quote $credentials.secret }}, defaultMode: 0440}
        {{- end }}
        {{- range $client.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
