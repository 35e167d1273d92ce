# Runs the two container recipes of docs/develop/testing.md, which .ci/run cannot do without Docker.
#
# A service container must come from a registry. To run that job, set the repository variable CORELANE_IMAGE to the
# full name of an image in GitHub's container registry. The first job then pushes to it.
name: Containers

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

concurrency: containers

jobs:
  testcontainers:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "17"
      - name: Build the image
        run: docker build --file deploy/container/Dockerfile --tag corelane .
      - name: Run the Testcontainers example
        run: mvn --batch-mode --file examples/testing/testcontainers test
      - name: Push the image for the service container
        if: vars.CORELANE_IMAGE != ''
        env:
          IMAGE: ${{ vars.CORELANE_IMAGE }}
          TOKEN: ${{ github.token }}
        run: |
          docker login --username "$GITHUB_ACTOR" --password-stdin "${IMAGE%%/*}" <<<"$TOKEN"
          docker tag corelane "$IMAGE"
          docker push "$IMAGE"

  service-container:
    needs: testcontainers
    if: vars.CORELANE_IMAGE != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      packages: read
    services:
      corelane:
        image: ${{ vars.CORELANE_IMAGE }}
        credentials:
          username: ${{ github.actor }}
          password: ${{ github.token }}
        env:
          CORELANE_UNRESTRICTED_ACCESS: all
          CORELANE_ENABLE: amqp,mqtt,stomp,rocketmq
          CORELANE_ADVERTISED_LISTENERS: PLAINTEXT://localhost:9092
          CORELANE_BOOTSTRAP_USER_NAME: guest
          CORELANE_BOOTSTRAP_USER_PASSWORD: guest
          CORELANE_GROUP_INITIAL_REBALANCE_DELAY_MS: "0"
        ports:
          - 127.0.0.1:9092:9092
          - 127.0.0.1:5672:5672
          - 127.0.0.1:15672:15672
          - 127.0.0.1:1883:1883
          - 127.0.0.1:61613:61613
          - 127.0.0.1:9876:9876
        options: --health-cmd "corelane health --ready" --health-interval 1s
    steps:
      - name: Install the clients
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends amqp-tools kcat mosquitto-clients
      - name: Publish over three protocols, and read over Kafka
        run: |
          amqp-declare-queue --url amqp://guest:guest@localhost --durable --queue orders
          curl --fail --user guest:guest --json '{"routing_key":"#"}' localhost:15672/api/bindings/%2F/e/amq.topic/q/orders
          amqp-publish --url amqp://guest:guest@localhost --routing-key orders --body amqp
          mosquitto_pub -u guest -P guest -q 1 -t test -m mqtt
          echo kafka | kcat -b localhost:9092 -t orders -P
          timeout 60 kcat -b localhost:9092 -t orders -C -q -c 3 | sort | diff - <(printf '%s\n' amqp kafka mqtt)
