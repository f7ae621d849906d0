apiVersion: v2
name: mooncake
description: Distributes model checkpoints to the nodes of a Kubernetes cluster
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">=1.27.0-0"
