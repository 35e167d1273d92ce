# A single development broker: `docker compose up --wait`.
# Clients on the host connect to localhost:9092, and other containers to corelane:19092.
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
      CORELANE_CONSOLE: open
      CORELANE_CORES: "1"
      CORELANE_LISTENERS: HOST://:9092,INSIDE://:19092
      CORELANE_ADVERTISED_LISTENERS: HOST://localhost:9092,INSIDE://corelane:19092
      CORELANE_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,INSIDE:PLAINTEXT
    ports: ["127.0.0.1:9092:9092", "127.0.0.1:9644:9644"]
    volumes: ["data:/var/lib/corelane/data"]

volumes: {data: {}}
