# A three-node development cluster on one host: `docker compose -f cluster.yaml up --wait`.
# Clients on the host connect to localhost:19091, and other containers to node-1:9092. See docs/operate/docker.md.
name: corelane-cluster

x-node: &node
  image: corelane
  pull_policy: never
  restart: unless-stopped
  # This includes up to 70 s for RocketMQ clients to move to other nodes.
  stop_grace_period: 130s
  security_opt: [no-new-privileges]
  cap_drop: [ALL]
  read_only: true
  tmpfs: [/tmp]
  healthcheck: {test: [CMD, corelane, health, --ready], interval: 2s, start_period: 5m}

x-settings: &settings
  # Clients and the console need no login, so all ports are published on loopback.
  CORELANE_UNRESTRICTED_ACCESS: all
  CORELANE_CLUSTER: node-1,node-2,node-3
  CORELANE_CONSOLE: open
  CORELANE_CORES: "1"
  CORELANE_MIN_INSYNC_REPLICAS: "2"
  CORELANE_LISTENERS: INSIDE://:9092,HOST://:19092
  CORELANE_LISTENER_SECURITY_PROTOCOL_MAP: INSIDE:PLAINTEXT,HOST:PLAINTEXT

services:
  node-1:
    <<: *node
    build: {context: ../.., dockerfile: deploy/container/Dockerfile}
    environment:
      <<: *settings
      CORELANE_ADVERTISED_LISTENERS: INSIDE://node-1:9092,HOST://localhost:19091
    ports: ["127.0.0.1:19091:19092", "127.0.0.1:19641:9644"]
    volumes: ["data-1:/var/lib/corelane/data"]
  node-2:
    <<: *node
    environment:
      <<: *settings
      CORELANE_ADVERTISED_LISTENERS: INSIDE://node-2:9092,HOST://localhost:19092
    ports: ["127.0.0.1:19092:19092", "127.0.0.1:19642:9644"]
    volumes: ["data-2:/var/lib/corelane/data"]
  node-3:
    <<: *node
    environment:
      <<: *settings
      CORELANE_ADVERTISED_LISTENERS: INSIDE://node-3:9092,HOST://localhost:19093
    ports: ["127.0.0.1:19093:19092", "127.0.0.1:19643:9644"]
    volumes: ["data-3:/var/lib/corelane/data"]

volumes: {data-1: {}, data-2: {}, data-3: {}}
