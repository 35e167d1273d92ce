"""Creates keys, certificates and signed tokens with OpenSSL, in the work directory."""

import base64
import functools
import json
import subprocess

from .environment import WORK

NOT_A_CA = "basicConstraints=CA:FALSE"


def openssl(*args, stdin=None):
    return subprocess.run(["openssl", *map(str, args)], input=stdin, capture_output=True, check=True, cwd=WORK).stdout


def certificate(name, signer=None, host="IP:127.0.0.1", key="ec", subject="/O=shop", extension=None):
    """Creates NAME.key and NAME.crt, and returns the path of NAME.pem, which has both.

    The subject is `subject` followed by CN=NAME. Without a `signer`, the certificate is self-signed.
    """
    options = ["-newkey", key, "-nodes", "-subj", f"{subject}/CN={name}", "-addext", f"subjectAltName={host}"]
    if key == "ec":
        options += ["-pkeyopt", "ec_paramgen_curve:P-256"]
    if signer:
        options += ["-CA", signer, "-CAkey", signer, "-addext", NOT_A_CA]
    if extension:
        options += ["-addext", extension]
    openssl("req", "-x509", *options, "-keyout", f"{name}.key", "-out", f"{name}.crt")
    pem = WORK / f"{name}.pem"
    pem.write_bytes(pem.with_suffix(".key").read_bytes() + pem.with_suffix(".crt").read_bytes())
    return pem


@functools.cache
def authority_pem():
    """Returns the key and the certificate of the authority that brokers and clients trust."""
    return certificate("authority", extension="keyUsage=keyCertSign")


def authority():
    """Returns the name of the file with only the authority's certificate."""
    return str(authority_pem().with_suffix(".crt"))


@functools.cache
def trusted_certificate(name, host="127.0.0.1"):
    """Returns the name of a file with a key and a certificate for CN=name, which the authority has signed."""
    # Qpid Proton compares an address only with DNS names.
    return str(certificate(name, authority_pem(), f"IP:{host},DNS:{host}", subject=""))


def write_keystore(path):
    """Writes an RSA key and a self-signed certificate for 127.0.0.1 to one PEM file."""
    path.write_bytes(certificate("server", key="rsa:2048", extension=NOT_A_CA).read_bytes())


def base64url(value):
    """Encodes bytes, or else the JSON text of `value`."""
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@functools.cache
def token_signer():
    return certificate("signer", key="rsa:2048")


def jwks(key_id):
    """Returns the JSON Web Key Set (RFC 7517) that verifies the results of `signed_token`."""
    modulus = bytes.fromhex(openssl("rsa", "-in", token_signer(), "-noout", "-modulus").decode().split("=")[1])
    return json.dumps({"keys": [{"kty": "RSA", "kid": key_id, "n": base64url(modulus), "e": "AQAB"}]})


def signed_token(key_id, claims):
    """Returns a JSON Web Token (RFC 7519)."""
    signed = f"{base64url({'alg': 'RS256', 'kid': key_id})}.{base64url(claims)}"
    return f"{signed}.{base64url(openssl('dgst', '-sha256', '-sign', token_signer(), stdin=signed.encode()))}"
