{{- /* A template, because Helm does not install the directory crds/ in an upgrade. Several releases share the object. */}}
{{- $name := "pins.mooncake.distribution" }}
{{- if and (.Values.controller).enabled (or .Values.controller.adoptCrd (not (include "mooncake.isForeign" (list . "apiextensions.k8s.io/v1" "CustomResourceDefinition" $name)))) }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ $name }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: mooncake.distribution
  scope: Namespaced
  names: {kind: Pin, plural: pins, singular: pin}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Staged, type: integer, jsonPath: .status.stagedNodes}
        - {name: Nodes, type: integer, jsonPath: .status.nodes}
        - {name: Serving, type: string, jsonPath: '.status.conditions[?(@.type=="Serving")].message'}
        - {name: Degraded, type: string, jsonPath: '.status.conditions[?(@.type=="Degraded")].status'}
        - {name: Source, type: string, jsonPath: .spec.source}
        - {name: Current, type: string, jsonPath: .status.currentModel, priority: 1}
        - {name: Driver, type: string, jsonPath: .spec.driver, priority: 1}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message', priority: 1}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: A model that is kept on matching nodes, for the pods of this namespace to mount.
          type: object
          required: [spec]
          properties:
            spec:
              description: The options of `mooncakectl pin create`.
              type: object
              required: [source]
              properties:
                source:
                  description: Where the model comes from, such as hf://org/name@v2. A change stages the new version and then switches to it.
                  type: string
                  maxLength: 4096
                refresh:
                  description: Any text. A change reads the source again, to follow a branch that has moved.
                  type: string
                  maxLength: 256
                nodeSelector:
                  description: Labels that a Node must have. By default every node gets the model.
                  type: object
                  maxProperties: 32
                  additionalProperties: {type: string, maxLength: 320}
                count: {description: Keep the model on this many of the matching nodes., type: integer, minimum: 1, maximum: 1024}
                nodes:
                  description: Names of Nodes, instead of nodeSelector and count.
                  type: array
                  minItems: 1
                  maxItems: 1024
                  items: {type: string, maxLength: 253}
                keep: {description: "Versions to keep staged, including the current one. Default: 2.", type: integer, minimum: 1, maximum: 10}
                keepLastCopy: {description: Never evict the last copy of a version that fell out of keep., type: boolean}
                minReady:
                  description: "Switch to an update once this many nodes have it, or a share such as 90%. Default: all."
                  x-kubernetes-int-or-string: true
                maxReloading:
                  description: >-
                    How many engines that run `mooncakectl follow` may have a turn to reload, or a share such as 25%.
                    Under a limit, each needs --node-url, the CA and a token. A change does not resume a stopped rollout.
                    Default: 25% for a new Pin. Removing the field keeps the limit.
                  x-kubernetes-int-or-string: true
                hold: {description: Stage an update without switching to it. Only volumes that name its new source get it., type: boolean}
                allowIncomplete: {description: Accept a source with missing shards or Git LFS pointers., type: boolean}
                include: &patterns
                  description: Glob patterns of the source's files.
                  type: array
                  maxItems: 64
                  items: {type: string, maxLength: 1024}
                exclude: *patterns
                weights: {description: "Keep one format of weights: auto, safetensors, pytorch, onnx, gguf:Q4_K_M and others.", type: string, maxLength: 256}
                signature: {description: "The text of a detached model.sig.", type: string, maxLength: 262144}
                keepMetadata: {description: Keep the source's .git and .cache/huggingface., type: boolean}
                base: {description: "A staged model to send differences from. Default: the current version.", type: string, maxLength: 1024}
                modelId: {description: "Overrides the model's id. It must have the form NAMESPACE/NAME.", type: string, maxLength: 256}
                revision: {description: Overrides the version's name and needs modelId. It does not select a branch or tag., type: string, maxLength: 256}
                format: {description: Overrides the format in the model's name., type: string, maxLength: 256}
                provider: {description: Overrides the provider in the model's name., type: string, maxLength: 256}
                seed: {description: "The Node that downloads from the source. Default: any with access.", type: string, maxLength: 253}
                seeds: {description: "Nodes that each download a share of the source. Default: 1.", type: integer, minimum: 1, maximum: 16}
                maxAttempts: {description: "Attempts per node in each job. Default: 3.", type: integer, minimum: 1, maximum: 10}
                priority: {description: "Higher values are transferred first. Default: 0.", type: integer, minimum: -10, maximum: 10}
                deadline: {description: "Time limit of each job, such as 1h30m.", type: string, maxLength: 64}
                driver:
                  description: Selects the installation, if the cluster has several.
                  type: string
                  default: mooncake.distribution
                  maxLength: 63
                  x-kubernetes-validations: [{rule: self == oldSelf, message: cannot be changed. Create another Pin}]
            status:
              type: object
              # Helm and Flux take an object without a status for finished.
              default: {observedGeneration: -1}
              properties:
                observedGeneration: {type: integer, format: int64}
                pin: {description: The name that mooncakectl uses., type: string}
                nodeLabel: {description: Nodes that have the current version get this label with the value ready., type: string}
                currentModel: {description: The version that new pods get., type: string}
                fallbackModel: {description: The good version. Pods get it instead while a rollout is stopped on a version that no engine serves., type: string}
                nodes: {description: Selected nodes that are up and not draining., type: integer}
                stagedNodes: {description: How many of them have the latest version., type: integer}
                applied:
                  description: The last spec that the masters accepted.
                  type: object
                  properties:
                    generation: {type: integer, format: int64}
                    source: {type: string}
                    model: {type: string}
                    commit: {type: string}
                    currentSource: {type: string}
                    sourceDigest: {type: string}
                    settingsDigest: {type: string}
                versions:
                  description: The kept versions, latest first. A volume can name any of their sources.
                  type: array
                  items:
                    type: object
                    properties:
                      source: {type: string}
                      model: {type: string}
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
{{- end }}
