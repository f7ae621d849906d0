image:
  # Build deploy/Dockerfile and push it to your registry.
  repository: mooncake-distribution
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterId: mooncake_cluster
clusterDomain: cluster.local

# Names of existing Secrets. The chart creates none; `helm install` prints commands that do.
secrets:
  # Keys: ca.crt, and master-ID.crt and master-ID.key for each id. Default: RELEASE-master-tls.
  masterTls: ""
  # Keys: ca.crt, node.crt, node.key. Default: RELEASE-node-tls.
  nodeTls: ""
  # Key: token. Default: RELEASE-admin-token.
  adminToken: ""

master:
  # The Raft id of each pod, in order. A pod that loses its volume needs an id that was never used.
  ids: [1, 2, 3]
  # Lets empty masters create a cluster. Turn it off before changing ids.
  bootstrap: true
  # "preferred" lets masters share a node, which can then take the quorum down with it.
  antiAffinity: required
  topologyKey: kubernetes.io/hostname
  storage: 10Gi
  storageClassName: ""
  serviceType: ClusterIP
  # More keys for the configuration file, e.g. {require_checksums: true}.
  config: {}
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

client:
  # The model store. Containers mount it at the same path, so the paths in job results are valid everywhere.
  hostPath: /var/lib/mooncake-models
  # Gives hostPath to user 10001 in an init container that runs as root. Turn it off if the nodes do that.
  chownHostPath: true
  hostNetwork: false
  allowSource: ["hf://"]
  # More keys for the configuration file, e.g. {max_store_size: 2TB, evict: true, label: {pool: a}}.
  config:
    # Disk space that models leave free: a percentage, a size or 0. Keep it at or above the kubelet's eviction thresholds.
    min_free: 15%
  # Source credentials, e.g. envFrom: [{secretRef: {name: hf-token}}].
  env: []
  envFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccountName: ""
  maxUnavailable: 10%
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  nodeSelector: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  priorityClassName: ""
  podAnnotations: {}

# Puts the clients on the host network and lets them lock memory. TLS does not cover RDMA payloads.
rdma:
  enabled: false
  # The resource of your RDMA device plugin.
  resource: rdma/hca_shared_devices_a

# A Hugging Face endpoint at https://RELEASE-hub:PORT, which routes to the client on the caller's node.
hub:
  enabled: false
  port: 9301

# An optional Deployment of your inference engine. It starts once its node has the model, and finds it at /model/current.
engine:
  enabled: false
  # A model or pin, as for `mooncakectl wait`.
  model: ""
  # After this time the init container fails and is restarted.
  deadline: 1h
  replicas: 1
  # A container spec, e.g. {image: vllm/vllm-openai, command: [vllm, serve, /model/current]}.
  container: {}
  extraVolumes: []
  # Select only nodes that run a client and receive the model.
  nodeSelector: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  priorityClassName: ""
  podAnnotations: {}
