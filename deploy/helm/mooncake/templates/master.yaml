{{- define "mooncake.keyContainer" -}}
{{ include "mooncake.image" . }}
args:
  - --id-file=/etc/mooncake/config/$(POD_NAME).id
  - --dir=/etc/mooncake/tls
  {{- range include "mooncake.masterSecrets" . | splitList " " }}
  - --secret={{ . }}
  {{- end }}
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
{{ include "mooncake.securityContext" list }}
resources: {{ toJson (.Values.controller.keyResources | default dict) }}
volumeMounts:
  - {name: config, mountPath: /etc/mooncake/config, readOnly: true}
  - {name: tls, mountPath: /etc/mooncake/tls}
  - {{ include "mooncake.apiMount" . }}
{{- end }}
{{- define "mooncake.masterPod" -}}
{{- $self := list . "master" }}
{{- $master := .Values.master }}
{{- $ownKeyOnly := (.Values.controller).enabled -}}
metadata:
  labels: {{ include "mooncake.podLabels" $self }}
  {{- /* The checksum omits ids and bootstrap: replacing one master must not restart the other two. */}}
  annotations: {{ merge (dict "checksum/config" (toJson $master.config | sha256sum) "kubectl.kubernetes.io/default-container" "master") $master.podAnnotations | toJson }}
spec:
  {{- include "mooncake.pod" $self | nindent 2 }}
  securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
  affinity:
    podAntiAffinity:
      {{- $term := dict "topologyKey" $master.topologyKey "labelSelector" (dict "matchLabels" (include "mooncake.selector" $self | fromYaml)) }}
      {{- if eq $master.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
      {{- end }}
  {{- if $ownKeyOnly }}
  serviceAccountName: {{ .Release.Name }}-master
  {{- end }}
  {{- if or $ownKeyOnly $master.restoreEpoch }}
  initContainers:
  {{- end }}
  {{- if $master.restoreEpoch }}
    - name: restore
      {{- include "mooncake.image" . | nindent 6 }}
      command: [sh, -e, /etc/mooncake/config/restore.sh]
      args: [{{ int64 $master.restoreEpoch | quote }}]
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      {{- include "mooncake.securityContext" list | nindent 6 }}
      resources: {{ toJson $master.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/mooncake-master}
        - {name: config, mountPath: /etc/mooncake/config, readOnly: true}
  {{- end }}
  {{- if $ownKeyOnly }}
    - name: first-key
      command: [mooncake_kubernetes, master-key, --once]
      {{- include "mooncake.keyContainer" . | nindent 6 }}
  {{- end }}
  containers:
    - name: master
      {{- include "mooncake.image" . | nindent 6 }}
      command: [mooncake_master, "--config=/etc/mooncake/config/$(POD_NAME).yaml"]
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- with $master.maxClusterVersion }}
        - {name: MOONCAKE_MASTER_MAX_CLUSTER_VERSION, value: {{ int64 . | quote }}}
        {{- end }}
        # For `kubectl exec POD -- mooncakectl`.
        - {name: MOONCAKE_ENDPOINTS, value: "https://127.0.0.1:9003"}
        - {name: MOONCAKE_CA_FILE, value: /etc/mooncake/tls/ca.crt}
        - {name: MOONCAKE_TOKEN_FILE, value: /etc/mooncake/admin/token}
      # The master closes its own directory to other users. A restore leaves the earlier ones beside it.
      lifecycle: {postStart: {exec: {command: [sh, -c, "chmod -f go= /var/lib/mooncake-master/before-* || true"]}}}
      ports:
        - {name: rpc, containerPort: 50051}
        - {name: https, containerPort: 9003}
      {{- include "mooncake.probes" . | nindent 6 }}
      {{- include "mooncake.securityContext" list | nindent 6 }}
      resources: {{ toJson $master.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/mooncake-master}
        - {name: config, mountPath: /etc/mooncake/config, readOnly: true}
        - {name: tls, mountPath: /etc/mooncake/tls, readOnly: true}
        - {name: admin, mountPath: /etc/mooncake/admin, readOnly: true}
    {{- if $ownKeyOnly }}
    - name: key
      command: [mooncake_kubernetes, master-key]
      {{- include "mooncake.keyContainer" . | nindent 6 }}
    {{- end }}
  volumes:
    - name: config
      configMap: {name: {{ .Release.Name }}-master}
    - name: admin
      projected:
        defaultMode: 0440
        sources: {{- include "mooncake.secretSources" (list . "adminToken" "admin-token") | nindent 10 }}
    {{- if $ownKeyOnly }}
    - name: tls
      emptyDir: {medium: Memory, sizeLimit: 8Mi}
    {{- include "mooncake.apiVolume" . | nindent 4 }}
    {{- else }}
    - name: tls
      secret: {secretName: {{ include "mooncake.secret" (list . "masterTls") | quote }}, defaultMode: 0440}
    {{- end }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,44}$" .Release.Name) }}
{{- fail "the release name is part of host names: use at most 45 lowercase letters, digits and hyphens, starting with a letter" }}
{{- end }}
{{- /* The pod's checksum is an annotation's key, because a changed value would conflict with an earlier `kubectl apply`. */}}
{{- $podKey := print "pod-" (include "mooncake.masterPod" . | sha256sum | trunc 32) }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-master") }}
{{- $podKeys := list }}
{{- range $key, $_ := .metadata.annotations }}
{{- if regexMatch "^pod-[0-9a-f]{32}$" $key }}{{ $podKeys = append $podKeys $key }}{{ end }}
{{- end }}
{{- if and .status.replicas (semverCompare "<0.8.0-0" (get .metadata.labels "app.kubernetes.io/version" | default "0.1.0")) }}
{{- fail (printf "these masters are older than 0.8.0, and cannot form a quorum with this release. Upgrade to 0.8.0 first, or stop them with `kubectl -n %s scale statefulset %s --replicas=0` and upgrade when their pods are gone" .metadata.namespace .metadata.name) }}
{{- end }}
{{- /* A failed upgrade can leave a second key behind, and then either may be the current one. */}}
{{- $keepsPods := deepEqual $podKeys (list $podKey) }}
{{- if not (or $keepsPods $.Values.master.forceRestart (include "mooncake.beginsRestore" (list $ .)) (include "mooncake.isRolloutGuarded" $)) }}
{{- include "mooncake.requireSpareMaster" (list $ .) }}
{{- end }}
{{- end }}
{{- $self := list . "master" }}
{{- $master := .Values.master }}
{{- $members := list }}
{{- range $ordinal, $id := $master.ids }}
{{- $host := include "mooncake.masterHost" (list $ $ordinal) }}
{{- $members = append $members (printf "%d=%s:50051/%s:9003" (int $id) $host $host) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
data:
  {{- range $ordinal, $id := $master.ids }}
  {{- $host := include "mooncake.masterHost" (list $ $ordinal) }}
  {{- $settings := dict
    "node_id" (int $id)
    "cluster_id" $.Values.clusterId
    "bootstrap" $master.bootstrap
    "data_dir" "/var/lib/mooncake-master/data"
    "rpc_address" "0.0.0.0:50051"
    "http_address" "0.0.0.0:9003"
    "advertise_rpc_address" (printf "%s:50051" $host)
    "advertise_http_address" (printf "%s:9003" $host)
    "tls_ca_file" "/etc/mooncake/tls/ca.crt"
    "tls_cert_file" (printf "/etc/mooncake/tls/master-%d.crt" (int $id))
    "tls_key_file" (printf "/etc/mooncake/tls/master-%d.key" (int $id))
    "admin_token_file" "/etc/mooncake/admin/token" }}
  {{- if $master.bootstrap }}
  {{- $_ := set $settings "initial_cluster" $members }}
  {{- end }}
  {{ $.Release.Name }}-master-{{ $ordinal }}.yaml: |
    {{- include "mooncake.config" (list $settings (dict "audit_log" "/dev/stdout") $master.config) | nindent 4 }}
  {{ $.Release.Name }}-master-{{ $ordinal }}.id: {{ int $id | quote }}
  {{- end }}
  {{- if $master.restoreEpoch }}
  # Safe to repeat: the master does not start before it has finished once.
  restore.sh: |
    trap 'exit 1' TERM
    epoch=$1
    cd /var/lib/mooncake-master
    [ ! -e "restored-$epoch" ] || exit 0
    backup=restore-$epoch.mcb
    echo "waiting for the backup $PWD/$backup"
    until [ -e "$backup" ]; do sleep 1; done
    chmod -f go= "$backup" || true
    # The old state stays in place unless this succeeds.
    rm -rf data.new
    mooncake_master restore --snapshot "$backup" --data-dir data.new --recovery-epoch "$epoch" \
      --node-id "$(cat "/etc/mooncake/config/$POD_NAME.id")" --initial-cluster {{ join "," $members }} || { rm "$backup"; exit 1; }
    mkdir -p data
    [ -e "before-$epoch" ] || mv data "before-$epoch"
    rm -rf data
    mv data.new data
    touch "restored-$epoch"
    sync -f .
    rm -f restore-*.mcb
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
  annotations:
    {{ $podKey }}: installed
    # A change makes the StatefulSet retry a denied restart immediately.
    mooncake.distribution/force-restart: {{ $master.forceRestart | default false | quote }}
spec:
  serviceName: {{ .Release.Name }}-master
  replicas: {{ len $master.ids }}
  # No master is ready without a quorum, so an ordered start would never get past the first pod.
  podManagementPolicy: Parallel
  # Also makes the StatefulSet retry a denied restart once the budget counts a returned master. Its backoff reaches 16 minutes.
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "mooncake.selector" $self | nindent 6 }}
  template:
    {{- include "mooncake.masterPod" . | nindent 4 }}
  volumeClaimTemplates:
    # The API server adds these two fields, which Argo CD would report as drift.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $master.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $master.storage }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "mooncake.metadata" $self | nindent 2 }}
  annotations:
    # The rollout policy reads it. It is always written, because Helm can leave behind what a failed upgrade added.
    mooncake.distribution/force-restart: {{ $master.forceRestart | default false | quote }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "mooncake.selector" $self | nindent 6 }}
