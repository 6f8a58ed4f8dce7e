"""Starts moto's S3 server or a real MinIO, and creates boto3 clients for them."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import boto3
import httpx
from botocore.config import Config
from moto.server import ThreadedMotoServer

from tests.support.optional import needs
from tests.support.ports import free_addresses

BUCKET = "bucket"
USER = PASSWORD = "holdfast"
START_S_MAX = 60.0

needs_minio = needs("minio")
"""conda-forge has it as minio-server."""

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # boto3 talks to the tests' servers alone


@contextmanager
def s3_server() -> Iterator[str]:
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        host, port = server.get_host_and_port()
        url = f"http://{host}:{port}"
        store = connect(url)
        store.create_bucket(Bucket=BUCKET)
        store.close()
        yield url
    finally:
        server.stop()


@contextmanager
def minio_server() -> Iterator[str]:
    (address,) = free_addresses(1)
    url = f"http://{address}"
    with tempfile.TemporaryDirectory(prefix="holdfast-minio-") as home:
        environment = {"PATH": os.environ["PATH"], "HOME": home}
        environment |= {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD}
        environment |= {"MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off"}
        process = subprocess.Popen(
            ["minio", "server", "--quiet", "--address", address, f"{home}/data"], env=environment
        )
        try:
            give_up = time.monotonic() + START_S_MAX
            while not _serves(url):
                assert process.poll() is None, "minio has ended"
                assert time.monotonic() < give_up, "minio does not serve"
                time.sleep(0.05)
            with closing(connect(url)) as store:
                store.create_bucket(Bucket=BUCKET)
            yield url
        finally:
            process.kill()
            process.wait(10)


def _serves(url: str) -> bool:
    try:
        return httpx.get(f"{url}/minio/health/cluster", trust_env=False).is_success
    except httpx.TransportError:
        return False


def connect(url: str, *, retries: int = 4) -> Any:
    config = Config(retries={"max_attempts": retries})
    account = {"aws_access_key_id": USER, "aws_secret_access_key": PASSWORD}
    return boto3.client("s3", endpoint_url=url, region_name="us-east-1", config=config, **account)
