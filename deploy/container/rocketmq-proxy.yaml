# Adds Apache's rocketmq-proxy, for RocketMQ's gRPC SDKs, to the development broker without TLS:
#   docker compose -f compose.yaml -f rocketmq-proxy.yaml up --wait
# Clients on the host connect to localhost:8081, and other containers to rocketmq-proxy:8081.
services:
  rocketmq-proxy:
    image: maven:3.9-eclipse-temurin-17
    depends_on: {corelane: {condition: service_healthy}}
    restart: unless-stopped
    security_opt: [no-new-privileges]
    cap_drop: [ALL]
    read_only: true
    # The JVM extracts native libraries to /tmp.
    tmpfs: ["/tmp:exec"]
    entrypoint: [/opt/rocketmq-proxy/start]
    command: [--name-servers, "corelane:19876", --listen, "0.0.0.0:8081", --unrestricted-access, all]
    healthcheck: {test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8081"], interval: 2s, start_period: 10m}
    ports: ["127.0.0.1:8081:8081"]
    # The home directory keeps the jars that the first start downloads.
    volumes: ["../rocketmq-proxy:/opt/rocketmq-proxy:ro", "rocketmq-proxy:/root"]

volumes: {rocketmq-proxy: {}}
