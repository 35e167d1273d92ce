"""The versions of the Python packages. Suites with the same requirements share a virtual environment."""

CONFLUENT_KAFKA = "2.16.2"
KOMBU, PY_AMQP, REQUESTS = "kombu==5.7.0", "amqp==5.4.2", "requests==2.34.2"

CLIENTS = (
    f"confluent-kafka=={CONFLUENT_KAFKA}",
    "paho-mqtt==2.2.0",
    "pika==1.5.2",
    "prometheus_client==0.21.1",
    REQUESTS,
    "stomp.py==9.0.0",
    "websocket-client==1.9.2",
)
# Proton compiles its C library, which needs the headers of OpenSSL for TLS.
AMQP10 = (*CLIENTS, "python-qpid-proton==0.40.0", "rabbitmq-amqp-python-client==1.0.1")
ROCKETMQ_GRPC = (*CLIENTS, "rocketmq-python-client==5.1.2")
JSON_SCHEMA = ("check-jsonschema==0.40.0",)
OLDER_LIBRDKAFKA = ("confluent-kafka==2.12.1",)
KAFKA_CLIENTS = (
    "aiokafka==0.14.0",
    "async-timeout==5.0.1",
    f"confluent-kafka=={CONFLUENT_KAFKA}",
    "cramjam==2.14.0",
    "kafka-python==3.0.12",
    "lz4==4.4.5",
    "packaging==26.3",
    "python-snappy==0.7.3",
    "typing_extensions==4.16.0",
    "zstandard==0.25.0",
)
BROWSER = (*CLIENTS, "playwright==1.55.0")
SCHEMATHESIS = (*CLIENTS, "schemathesis==4.32.5")
SERIALIZERS = (*BROWSER, f"confluent-kafka[avro,json,protobuf]=={CONFLUENT_KAFKA}", "grpcio-tools==1.78.0")
CELERY = ("celery==5.7.0", KOMBU, PY_AMQP, "pytest==9.1.1", REQUESTS)
OLDER_CELERY = ("celery==5.5.3", "kombu==5.5.4", PY_AMQP, REQUESTS)
