apiVersion: v2
name: corelane
description: A broker for Kafka, AMQP, JMS, MQTT, STOMP, RocketMQ and HTTP clients that by default syncs every record to disk before acknowledging it
version: 0.2.0
appVersion: "0.2.0"
# Node ids come from the apps.kubernetes.io/pod-index label, which was added in Kubernetes 1.28.
kubeVersion: ">=1.28.0-0"
