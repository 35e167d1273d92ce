"""Runs a MinIO server as the S3 bucket of a test or a benchmark."""

import hashlib
import hmac
import http.client
import os
import shutil
import time
import urllib.parse
import xml.etree.ElementTree

from . import packages
from .servers import Server

VERSION = "2025.01.20"
BUCKET, REGION = "corelane", "us-east-1"
ACCESS_KEY, SECRET_KEY = "test-access-key", "pl4nted-secret-key"


def find_or_install(work):
    """Returns the `minio` on PATH, or else installs conda-forge's build under `work` with micromamba."""
    return shutil.which("minio") or packages.conda(work, "minio-server", VERSION) / "bin/minio"


def signed_headers(method, address, path, query):
    """Returns the headers that authenticate a request with AWS Signature Version 4. `query` must be sorted."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = {"host": address, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
    names, scope = ";".join(headers), f"{now[:8]}/{REGION}/s3/aws4_request"
    lines = [method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", names]
    digest = hashlib.sha256("\n".join([*lines, "UNSIGNED-PAYLOAD"]).encode()).hexdigest()
    signature = f"AWS4{SECRET_KEY}".encode()
    for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{digest}"]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    fields = f"Credential={ACCESS_KEY}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
    return {**headers, "authorization": f"AWS4-HMAC-SHA256 {fields}"}


class Minio(Server):
    """A MinIO process with one bucket. It is started, killed and wiped like a broker."""

    name = "minio"

    def __init__(self, work, port, binary):
        super().__init__(work, port)
        self.binary = binary

    def command(self):
        credentials = [f"MINIO_ROOT_USER={ACCESS_KEY}", f"MINIO_ROOT_PASSWORD={SECRET_KEY}"]
        server = [self.binary, "server", "--quiet", "--certs-dir", self.work / "minio-certs", "--address", self.address]
        return ["env", *credentials, "MINIO_BROWSER=off", "MINIO_UPDATE=off", *server, self.data]

    def is_ready(self):
        """Creates the bucket unless it exists."""
        try:
            self.request(self.connect(), "PUT", accepted=(200, 409)).read()
        except http.client.HTTPException:
            return False
        return True

    def broker_settings(self):
        """Returns the settings with which Corelane uses the bucket."""
        return {
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": f"s3://{BUCKET}/tiered",
            "rsm.config.endpoint": f"http://{self.address}",
            "rsm.config.allow_http": "true",
            "rsm.config.region": REGION,
            "rsm.config.access_key_id": ACCESS_KEY,
            "rsm.config.secret_access_key": SECRET_KEY,
        }

    def connect(self):
        return http.client.HTTPConnection(self.address, timeout=60)

    def request(self, connection, method, key="", parameters=(), accepted=(200,)):
        """Sends a request without a body, and returns the response, whose body is still unread."""
        path, query = f"/{BUCKET}/{key}", urllib.parse.urlencode(sorted(parameters))
        connection.request(method, f"{path}?{query}", headers=signed_headers(method, self.address, path, query))
        response = connection.getresponse()
        if response.status not in accepted:
            raise OSError(f"{method} {path}: status {response.status}: {response.read(300)}")
        return response

    def objects(self):
        """Returns the size of every object by its key, in key order."""
        sizes, connection = {}, self.connect()
        while True:
            parameters = [("list-type", 2), ("start-after", max(sizes, default=""))]
            page = xml.etree.ElementTree.parse(self.request(connection, "GET", parameters=parameters))
            for entry in page.findall("{*}Contents"):
                sizes[entry.findtext("{*}Key")] = int(entry.findtext("{*}Size"))
            if page.findtext("{*}IsTruncated") != "true":
                return sizes

    def evict(self):
        """Removes the objects from the page cache."""
        os.sync()
        for path in (self.data / BUCKET).rglob("part.*"):
            with open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
