# Adds AMQP to the development broker: `docker compose -f compose.yaml -f amqp.yaml up --wait`.
# Clients on the host connect to amqp://guest:guest@localhost:5672, and other containers to corelane:5672.
services:
  corelane:
    environment:
      CORELANE_ENABLE: amqp
      # The built-in guest exists only on loopback listeners, so this creates a real user at the first start.
      # Choose another name and password before you publish the ports on any other address.
      CORELANE_BOOTSTRAP_USER_NAME: guest
      CORELANE_BOOTSTRAP_USER_PASSWORD: guest
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672"]
