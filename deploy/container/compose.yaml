# A single development broker with all protocols: `docker compose up --wait`.
# Clients on the host connect to localhost. Other containers connect to corelane, on port 19092 for Kafka and 19876 for
# RocketMQ, or to http for HTTP. AMQP, MQTT, STOMP and management clients log in as guest with the password guest.
name: corelane

services:
  corelane:
    image: corelane
    # No official image is published, so an image of this name in a registry would come from a third party.
    pull_policy: never
    build: {context: ../.., dockerfile: deploy/container/Dockerfile}
    restart: unless-stopped
    stop_grace_period: 60s
    security_opt: [no-new-privileges]
    cap_drop: [ALL]
    read_only: true
    tmpfs: [/tmp]
    healthcheck: {test: [CMD, corelane, health, --ready], interval: 2s, start_period: 5m}
    environment:
      # Kafka, RocketMQ and HTTP clients and the console need no login, so all ports are published on loopback.
      # Use tls.yaml before you publish them on any other address.
      CORELANE_UNRESTRICTED_ACCESS: all
      CORELANE_CONSOLE: open
      CORELANE_CORES: "1"
      CORELANE_ENABLE: amqp,mqtt,stomp
      # Kafka and RocketMQ clients follow an advertised address, so other containers need their own listeners.
      CORELANE_LISTENERS: HOST://:9092,INSIDE://:19092,RMQ_HOST://:9876,RMQ_INSIDE://:19876
      CORELANE_ADVERTISED_LISTENERS:
        HOST://localhost:9092,INSIDE://corelane:19092,RMQ_HOST://localhost:9876,RMQ_INSIDE://corelane:19876
      CORELANE_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,INSIDE:PLAINTEXT,RMQ_HOST:ROCKETMQ,RMQ_INSIDE:ROCKETMQ
      # The built-in guest exists only on loopback listeners, so this creates a real user at the first start.
      CORELANE_BOOTSTRAP_USER_NAME: guest
      CORELANE_BOOTSTRAP_USER_PASSWORD: guest
    ports:
      - 127.0.0.1:9092:9092
      - 127.0.0.1:9644:9644
      - 127.0.0.1:5672:5672
      - 127.0.0.1:15672:15672
      - 127.0.0.1:1883:1883
      - 127.0.0.1:61613:61613
      - 127.0.0.1:9876:9876
    volumes: ["data:/var/lib/corelane/data"]

  http:
    image: corelane
    pull_policy: never
    depends_on: {corelane: {condition: service_healthy}}
    restart: unless-stopped
    security_opt: [no-new-privileges]
    cap_drop: [ALL]
    read_only: true
    command: [http, "--listen=0.0.0.0:8082", --allow-plaintext, --allow-host=http]
    healthcheck: {test: [CMD, corelane, health, --ready], interval: 2s}
    environment:
      CORELANE_BOOTSTRAP: corelane:19092
      # The address that the health check uses.
      CORELANE_ADMIN_LISTENER: 0.0.0.0:8082
    ports: ["127.0.0.1:8082:8082"]

volumes: {data: {}}
