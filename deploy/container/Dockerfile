# Builds the Corelane image: docker build -f deploy/container/Dockerfile -t corelane .
# With --target rabbitmq, it builds a replacement for RabbitMQ's image. See docs/migrate/rabbitmq-deployments.md.
#
# The broker starts only with CORELANE_BOOTSTRAP_USER_PASSWORD or CORELANE_BOOTSTRAP_USER_PASSWORD_FILE, which makes every
# client log in, with CORELANE_UNRESTRICTED_ACCESS=all, or with listeners that the operator has configured.
#
# The container needs no security options: the broker uses epoll where io_uring is blocked. See docs/operate/docker.md.

# Selects the stage that provides the binary. "compiled" builds it from source. "prebuilt" takes the file
# `corelane` from the build context, where deploy/container/build puts it.
ARG BINARY=compiled

FROM rust:1.95-slim-bookworm AS compiled
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev make \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
RUN cargo build --profile dist --locked --package broker --bin corelane \
    && strip -o /corelane target/dist/corelane

FROM scratch AS prebuilt
# The legacy builder also builds unused stages. The wildcard and the second file let this COPY succeed when
# the context has no binary.
COPY corelane* deploy/container/Dockerfile /

FROM ${BINARY} AS binary

FROM debian:bookworm-slim AS base
# CA certificates are needed to fetch an OIDC provider's signing keys and for the CLI's `--tls` option.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 9092 --home-dir /var/lib/corelane --create-home corelane \
    && install -d -m 1777 /var/lib/corelane-state
# The broker notes here that it has data, and then does not start while the data volume is empty. The directory is a
# volume so that it is writable with a read-only root file system.
ENV STATE_DIRECTORY=/var/lib/corelane-state
VOLUME /var/lib/corelane-state
COPY --from=binary /corelane /usr/local/bin/corelane
# With ioUring.enabled, the Helm chart copies this profile to the Kubernetes node.
COPY deploy/container/seccomp.json /usr/share/corelane/seccomp.json
COPY deploy/container/rabbitmq/rabbitmq-diagnostics /usr/local/bin/
RUN ln -s rabbitmq-diagnostics /usr/local/bin/rabbitmqctl
# SIGTERM starts a graceful shutdown. Allow time for it with `--stop-timeout 60`.
STOPSIGNAL SIGTERM

# This image has the user ID, the paths and the defaults of rabbitmq:management, so that existing volumes and
# mounted files work. Its Kafka listener and its admin port stay on loopback, where they need no login. The broker
# refuses to start if that listener is moved to the network without one.
FROM base AS rabbitmq
COPY deploy/container/rabbitmq/ /usr/local/bin/
RUN groupadd --non-unique --gid 999 rabbitmq \
    && useradd --system --non-unique --uid 999 --gid 999 --home-dir /var/lib/rabbitmq rabbitmq \
    && install -d -m 1777 /var/lib/rabbitmq /var/lib/rabbitmq/mnesia /etc/rabbitmq /etc/rabbitmq/conf.d \
    && echo 'loopback_users.guest = false' >/etc/rabbitmq/conf.d/10-defaults.conf \
    && ln -s /usr/bin/env /usr/local/bin/docker-entrypoint.sh
VOLUME /var/lib/rabbitmq
ENV CORELANE_RABBITMQ_DIR=/etc/rabbitmq \
    CORELANE_UNRESTRICTED_ACCESS=loopback
EXPOSE 5671 5672 15671 15672
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["corelane", "health", "--started"]
CMD ["rabbitmq-server"]

FROM base AS corelane
USER 9092:9092
WORKDIR /var/lib/corelane
# A new volume inherits the owner of its mount point in the image. Without this directory, root would own it.
RUN mkdir --mode 700 data
VOLUME /var/lib/corelane/data
# Variables override a configuration file and KAFKA_* variables, so set neither listeners nor log.dirs here. The
# default data directory, ./data, is the volume. With an administrator's password, the default listener requires SCRAM.
ENV CORELANE_DEFAULT_LISTENERS=PLAINTEXT://:9092 \
    CORELANE_ADMIN_LISTENER=0.0.0.0:9644 \
    CORELANE_LOG_FORMAT=json
# Kafka and the admin port.
EXPOSE 9092 9644
# With CORELANE_ENABLE=amqp,mqtt,stomp,rocketmq: AMQP, the management API, MQTT, STOMP and RocketMQ, without and with TLS.
EXPOSE 5672 15672 1883 61613 9876
EXPOSE 5671 15671 8883 61614 9877
# The HTTP proxy, which runs in a container of its own with the command `http`.
EXPOSE 8082
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["corelane", "health"]
ENTRYPOINT ["corelane"]
CMD ["serve"]
