# Serves every protocol with TLS, authentication and ACLs. Create the files in ./secrets as docs/operate/docker.md describes,
# and start with a new data volume. Requires Compose 2.24.4 or later.
#   docker compose -f compose.yaml -f tls.yaml up --wait
services:
  corelane:
    environment:
      CORELANE_UNRESTRICTED_ACCESS: none
      CORELANE_LISTENERS: HOST://:9092,INSIDE://:19092,RMQ_HOST://:9877,RMQ_INSIDE://:19877
      CORELANE_ADVERTISED_LISTENERS:
        HOST://localhost:9092,INSIDE://corelane:19092,RMQ_HOST://localhost:9877,RMQ_INSIDE://corelane:19877
      CORELANE_LISTENER_SECURITY_PROTOCOL_MAP: HOST:SASL_SSL,INSIDE:SASL_SSL,RMQ_HOST:ROCKETMQS,RMQ_INSIDE:ROCKETMQS
      CORELANE_SSL_KEYSTORE_LOCATION: /run/secrets/tls.crt
      CORELANE_SSL_KEY_LOCATION: /run/secrets/tls.key
      CORELANE_AUTHORIZER_CLASS_NAME: StandardAuthorizer
      CORELANE_SUPER_USERS: User:admin
      CORELANE_BOOTSTRAP_USER_NAME: admin
      CORELANE_BOOTSTRAP_USER_PASSWORD: null
      CORELANE_BOOTSTRAP_USER_PASSWORD_FILE: /run/secrets/password
      CORELANE_ROCKETMQ_CREDENTIALS_FILE: /run/secrets/credentials
      CORELANE_ADMIN_LISTENER: https://0.0.0.0:9644
      # These are for the `corelane` command inside the container.
      CORELANE_TLS_CA: /run/secrets/tls.crt
      CORELANE_SASL_USER: admin
      CORELANE_SASL_PASSWORD_FILE: /run/secrets/password
    secrets: [tls.crt, tls.key, password, credentials]
    ports: !override
      - 127.0.0.1:9092:9092
      - 127.0.0.1:9644:9644
      - 127.0.0.1:5671:5671
      - 127.0.0.1:15671:15671
      - 127.0.0.1:8883:8883
      - 127.0.0.1:61614:61614
      - 127.0.0.1:9877:9877

  http:
    command: [http, "--listen=0.0.0.0:8082", --https-cert=/run/secrets/tls.crt, --https-key=/run/secrets/tls.key]
    environment:
      CORELANE_ADMIN_LISTENER: https://0.0.0.0:8082
      CORELANE_TLS_CA: /run/secrets/tls.crt
    secrets: [tls.crt, tls.key]

secrets:
  tls.crt: {file: secrets/tls.crt}
  tls.key: {file: secrets/tls.key}
  password: {file: secrets/password}
  credentials: {file: secrets/credentials}
