# Corelane in a container: docker build -f deploy/container/Dockerfile -t corelane .
#
# To run it see deploy/README.md: the engine's seccomp profile must allow io_uring, and the data must lie on a volume
# whose file system supports O_DIRECT.

# Or "given": the file `corelane` of the context, as deploy/container/build arranges it.
ARG PROGRAM=compiled

FROM rust:1.95-slim-bookworm AS compiled
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev make \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package broker --bin corelane \
    && strip -o /corelane target/release/corelane

FROM scratch AS given
# A pattern, and a file that is always there: without BuildKit a stage is built even if it is not used.
COPY corelane* deploy/container/Dockerfile /

FROM ${PROGRAM} AS program

FROM debian:bookworm-slim
# The authorities are for the keys of a provider of tokens, and for `--tls`.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 9092 --home-dir /var/lib/corelane --create-home corelane
COPY --from=program /corelane /usr/local/bin/corelane
# The chart takes it from here to the machine.
COPY deploy/container/seccomp.json /usr/share/corelane/seccomp.json
USER 9092:9092
WORKDIR /var/lib/corelane
# A new volume belongs to whom its folder in the image does, and without one to root.
RUN mkdir --mode 700 data
VOLUME /var/lib/corelane/data
ENV CORELANE_LOG_DIRS=/var/lib/corelane/data \
    CORELANE_LISTENERS=PLAINTEXT://:9092 \
    CORELANE_ADMIN_LISTENER=0.0.0.0:9644 \
    CORELANE_LOG_FORMAT=json
EXPOSE 9092 9644
# SIGTERM answers what is in flight, writes back and checkpoints; give it `--stop-timeout 60`.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["corelane", "health"]
ENTRYPOINT ["corelane"]
CMD ["serve"]
