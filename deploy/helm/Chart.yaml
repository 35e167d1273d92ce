apiVersion: v2
name: corelane
description: A message broker for Kafka clients; every acknowledged record is on disk
version: 0.1.0
# For the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
