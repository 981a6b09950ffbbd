apiVersion: v2
name: quorumq
description: A replicated message broker with queues and streams
type: application
version: 0.10.0-dev
appVersion: "0.10.0-dev"
# Node ids come from StatefulSet start ordinals and the pod index label.
kubeVersion: ">=1.28.0-0"
