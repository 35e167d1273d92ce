#!/usr/bin/env bash
# Shows that an AMQP client logs in with an OAuth token, is confined to its scopes, and must refresh it in time.
# See docs/develop/amqp/tls.md.
# Usage: examples/amqp-oauth.sh [KAFKA_PORT [AMQP_PORT]], with corelane and openssl on the PATH, after `pip install pika`.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
port=${2:-5672}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# This key stands in for an identity provider.
openssl genpkey -algorithm ed25519 -out issuer.key
public_key=$(openssl pkey -in issuer.key -pubout -outform DER | tail -c 32 | basenc --base64url | tr -d =)
printf '{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "%s"}]}' "$public_key" >keys.json

openssl rand -hex 16 >admin.password
corelane --cores 1 --data data --set "listeners=SASL_PLAINTEXT://$CORELANE_BOOTSTRAP,AMQP://127.0.0.1:$port" \
    --set amqp.jwt.enable=true --set "sasl.oauthbearer.jwks.endpoint.url=file://$PWD/keys.json" \
    --set sasl.oauthbearer.expected.audience=rabbitmq --set bootstrap.user.password.file=admin.password \
    --set admin.listener=none --set commit.log.bytes=8388608 >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

timeout 60 python3 - "$port" <<'END'
import base64, json, pathlib, subprocess, sys, time
import pika


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def token(seconds):
    scopes = ["rabbitmq.configure:%2F/orders", "rabbitmq.read:%2F/orders", "rabbitmq.write:%2F/amq.default"]
    claims = {"sub": "shop", "aud": "rabbitmq", "exp": time.time() + seconds, "scope": scopes}
    unsigned = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "EdDSA"}, claims))
    pathlib.Path("unsigned").write_text(unsigned)
    signature = subprocess.check_output("openssl pkeyutl -sign -rawin -inkey issuer.key -in unsigned".split())
    return f"{unsigned}.{encode(signature)}"


def connect(password):
    credentials = pika.PlainCredentials("", password)
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", int(sys.argv[1]), credentials=credentials))


def show_error(title, action):
    try:
        action()
    except pika.exceptions.AMQPError as error:
        print(f"{title}: {error}")
    else:
        sys.exit(f"{title}: the broker did not refuse")


refreshed, expiring = connect(token(4)), connect(token(5))
refreshed.update_secret(token(3600), "refresh")
show_error("an expired token at login", lambda: connect(token(-3600)))
show_error("a queue outside the scopes", lambda: refreshed.channel().queue_declare("payments", durable=True))
show_error("a connection without a refresh", lambda: expiring.sleep(30))

channel = refreshed.channel()
channel.confirm_delivery()
channel.queue_declare("orders", durable=True)
channel.basic_publish("", "orders", b"nine limes")
print("the refreshed connection receives:", channel.basic_get("orders", auto_ack=True)[2].decode())
END
grep 'audit: refused' broker.log
