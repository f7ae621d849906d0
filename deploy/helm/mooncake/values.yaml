image:
  # Build deploy/Dockerfile and push it to your registry.
  repository: mooncake-distribution
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterId: mooncake_cluster
clusterDomain: cluster.local

# Your own Secrets. The controller generates the certificates unless nodeTls is set or exists, and likewise the token.
secrets:
  # NAME-ID for each master id, with ca.crt, tls.crt and tls.key; or NAME, with ca.crt and each master-ID.crt and
  # master-ID.key. Default: RELEASE-master-tls.
  masterTls: ""
  # Keys: ca.crt, and tls.crt and tls.key or node.crt and node.key. Default: RELEASE-node-tls.
  nodeTls: ""
  # Key: token. Default: RELEASE-admin-token.
  adminToken: ""

# What Pins and volumes name, and the prefix of Node labels. Default: mooncake.distribution, unless another release has it.
driverName: ""

# Carries out Pins, follows Nodes and generates Secrets. Without it, every master's pod mounts all masters' keys.
controller:
  enabled: true
  # Manage the Pin definition even if it belongs to another release, or to none. Needs Helm's --take-ownership.
  adoptCrd: false
  # What the Pins of other namespaces may use, within client.allowSource. A namespace may end with *. For example:
  #   - {namespaces: [team-a, "research-*"], allow: ["hf://org/", "s3://bucket/models/"]}
  sources: []
  # The Node label that becomes a node's rack. Nodes prefer peers of their own rack.
  rackLabel: topology.kubernetes.io/zone
  replicas: 2
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  # Of the container that fetches a master's key.
  keyResources:
    requests: {cpu: 5m, memory: 16Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}

# The volume driver: a privileged container beside each client. It needs Kubernetes 1.29 and Linux 5.6.
csi:
  enabled: true
  # The kubelet's --root-dir.
  kubeletDir: /var/lib/kubelet
  # Of its probes and metrics. With the host network, it must be free on the nodes.
  port: 9310
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# For masters, clients and controllers without a priorityClassName. Engines need them, so they are preempted last.
# Clients with the volume driver get system-node-critical instead.
priorityClass:
  create: true
  # Kubernetes cannot change it later.
  value: 1000000

# PodMonitors and a PrometheusRule with the alerts. They need the Prometheus Operator.
monitoring:
  enabled: false
  # What your Prometheus selects them by, e.g. {release: kube-prometheus-stack}.
  labels: {}

# A CronJob that saves the masters' state.
backup:
  enabled: false
  # A PersistentVolumeClaim in the release's namespace. You create it, so it outlives the release.
  claimName: ""
  schedule: "17 * * * *"
  keepDays: 14
  resources:
    requests: {cpu: 50m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}

# A Job that runs `mooncakectl cluster drill` through the API Service. Only `helm test` starts it.
# It fails without a source for its job: set client.acceptPushes, or add a --source to `args`.
drill:
  enabled: false
  # Further options, such as [--rounds, "3"].
  args: []
  resources:
    requests: {cpu: 100m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}

master:
  # The Raft id of each pod, in order. A pod that loses its volume needs an id that was never used.
  ids: [1, 2, 3]
  # Lets empty masters create a cluster. Turn it off before changing ids.
  bootstrap: true
  # Set it to `date +%s` to restore a backup: each master then waits for the file. See docs/kubernetes.md.
  restoreEpoch: 0
  # Holds the cluster version, so that `helm rollback` can return to the previous release. 0 is no hold. See docs/upgrades.md.
  maxClusterVersion: 0
  # Whether to create the admission policy that makes a rollout wait for a missing master. It is cluster-wide, and needs
  # Kubernetes 1.30. Default: true if controller, csi or priorityClass creates cluster-wide objects too.
  rolloutPolicy: null
  # Lets a rollout restart masters even if that costs the quorum. Turn it off again afterwards.
  forceRestart: false
  # "preferred" lets masters share a node, which can then take the quorum down with it.
  antiAffinity: required
  topologyKey: kubernetes.io/hostname
  storage: 10Gi
  storageClassName: ""
  # Of the API Service. Annotations can ask for an internal load balancer, for example.
  serviceType: ClusterIP
  serviceAnnotations: {}
  # More names or addresses for the generated certificates, such as a load balancer's.
  extraHosts: []
  # More keys for the configuration file, e.g. {require_checksums: true}.
  config: {}
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}

client:
  # The model store. Containers mount it at the same path, so the paths in job results are valid everywhere.
  hostPath: /var/lib/mooncake-models
  # Gives hostPath to user 10001 in an init container that runs as root. Turn it off if the nodes do that.
  chownHostPath: true
  # The pods' SELinux context. Where SELinux is enforced, it must allow writing to hostPath, e.g. {type: spc_t}.
  seLinuxOptions: {}
  hostNetwork: false
  allowSource: ["hf://"]
  # Accept `mooncakectl push`. The caller must reach port 9300 of the client pods, or of the nodes with hostNetwork.
  acceptPushes: false
  # Stage only models that these keys have signed, e.g. [{name: release, pem: "-----BEGIN PUBLIC KEY-----\n..."}].
  # With `prefix`, a key counts only for those sources.
  trustedKeys: []
  # More keys for the configuration file, e.g. {max_store_size: 2TB, evict: true, label: {pool: a}}.
  config:
    # Disk space that models leave free: a percentage, a size or 0. Keep it above the kubelet's eviction thresholds.
    min_free: 20%
  # A Secret for the sources below each prefix, e.g. [{prefix: "s3://team-a/", secret: team-a}]. Its keys are variables such as
  # AWS_ACCESS_KEY_ID, and a change needs no restart.
  sourceCredentials: []
  # The credentials for all other sources, e.g. envFrom: [{secretRef: {name: hf-token}}].
  env: []
  envFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  # Gives the clients an account of their own, for workload identity. Annotations imply `create`. See docs/kubernetes.md.
  serviceAccount: {create: false, annotations: {}}
  # Default: RELEASE-client if the chart creates the account, otherwise the namespace's default one.
  serviceAccountName: ""
  maxUnavailable: 10%
  # The memory request is 512Mi unless you set it. The client derives its memory budget from the machine or the limit.
  # A request that you set is the budget, up to three quarters of the limit. config.memory_budget overrides both.
  resources:
    requests: {cpu: 250m}
  nodeSelector: {}
  affinity: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
    # Pods that such a taint evicts need the volume driver to finish terminating.
    - {operator: Exists, effect: NoExecute}
  priorityClassName: ""
  podLabels: {}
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
  # A Pin in the release's namespace.
  pin: ""
  # Instead of pin: any model or pin, as for `mooncakectl wait`. The pod then also mounts client.hostPath.
  model: ""
  # Without the volume driver, an init container waits for the model. After this time it fails and is restarted.
  deadline: 1h
  replicas: 1
  # A rollout counts as failed if no new pod gets ready within this time, which includes the model's download.
  progressDeadlineSeconds: 3600
  # Without a spare GPU for a new pod, use {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}.
  strategy: {}
  # A container spec, e.g.
  #   {image: vllm/vllm-openai, command: [vllm, serve, /model/current], resources: {limits: {nvidia.com/gpu: 1}}}
  container: {}
  extraVolumes: []
  # Select only nodes that run a client and receive the model.
  nodeSelector: {}
  affinity: {}
  # For example nvidia, where that is not the default runtime.
  runtimeClassName: ""
  # The pods' SELinux context. Where SELinux is enforced, it must allow reading the files in client.hostPath.
  seLinuxOptions: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
