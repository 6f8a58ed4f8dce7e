"""The package joins an application that has the oldest allowed dependencies, from a git URL and without a C compiler.

The same environment then gets the servers, with their oldest dependencies and with the newest allowed grpcio.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from urllib.parse import quote

import pytest

from holdfast_router.grpc.queue_server import SUPPORTED_SERIES
from tests.support.bounds import oldest_versions
from tests.support.optional import needs
from tests.system.released.checkout import require_commit

from .fresh import ROOT, TESTING, TIMEOUT_S, Fresh, python_3_11

SDK_EXTRAS = ("cli", "grpc", "otel", "redis", "s3", "locust")
STORES = ("moto[s3]", "flask-cors", "psycopg[binary]")
"""The S3 server and the PostgreSQL driver that the fencing tests use."""
SDK = (
    "tests/sdk/test_telemetry.py",
    *(f"tests/sdk/fencing/test_{name}.py" for name in ("files", "redis", "redis_failures", "s3")),
    "tests/sdk/fencing/test_postgresql.py::test_repeated_and_concurrent_installs_keep_tokens",
)
SERVERS = (
    "tests/system/contract/test_contract.py",  # a lock over each front
    "tests/system/contract/test_metrics.py",
    "tests/router/admission/test_redis_buckets.py",
    *(
        f"tests/system/integration/commands/test_commands.py::test_{name}"
        for name in ("token_increases_between_lock_commands", "get_list_and_check_report_lock_state")
    ),
    "tests/system/integration/tls/test_certificates.py::test_up_with_tls_needs_no_other_setup",
)
GRPC_SERVER = tuple(f"tests/router/grpc/test_{name}.py" for name in ("queue", "connections", "front"))
"""The tests of the gRPC server, which uses grpcio's private API."""
APPLICATION = Path(__file__).with_name("application.py")
LOCUSTFILE = """
from locust import task
from holdfast.locust import HoldfastUser

class Greedy(HoldfastUser):
    through = "grpc"

    @task
    def twice(self):
        try:
            with self.lock("load", shared=True), self.lock("load"):
                raise AssertionError("a lock was granted twice")
        finally:
            self.environment.runner.greenlet.spawn(self.environment.runner.quit)
"""


def install(fresh: Fresh, *arguments: str) -> None:
    wheels = ("--only-binary=:all:", "--no-binary=holdfast-locks,pysyncobj")
    fresh.run(fresh.bin / "pip", "install", "-q", *wheels, *arguments, CC="/nonexistent/cc")


def from_git(*extras: str) -> str:
    return f"holdfast-locks[{','.join(extras)}] @ git+file://localhost{quote(str(ROOT))}"  # Old pip requires a host.


def pins(*extras: str) -> list[str]:
    return [f"{name}=={version}" for name, version in oldest_versions(*extras).items()]


def add_sdk_without_changing_application(fresh: Fresh) -> None:
    telemetry = f"opentelemetry-sdk=={oldest_versions('otel')['opentelemetry-api']}"
    install(fresh, *pins(*SDK_EXTRAS), telemetry, *TESTING, *STORES)
    before = set(fresh.run(fresh.bin / "pip", "freeze").splitlines())
    install(fresh, from_git(*SDK_EXTRAS))
    after = set(fresh.run(fresh.bin / "pip", "freeze").splitlines())
    assert [line.split()[0].replace("_", "-") for line in before ^ after] == ["holdfast-locks"]
    fresh.run(fresh.bin / "pip", "check")


def use_sdk(fresh: Fresh) -> None:
    """Run the application, a command and a load test against servers from the checkout's environment."""
    (fresh.folder / "locustfile.py").write_text(LOCUSTFILE)
    script = f"""set -e; PATH={fresh.bin}:$PATH
        python -W error::UserWarning "{APPLICATION}"
        holdfast lock command -- holdfast get command >&2
        holdfast status >&2
        locust --headless --json --users 1 --run-time 100s"""
    rows = json.loads(fresh.in_cluster("sh", "-c", script, servers=Path(sys.executable).parent))
    assert {"acquire", "acquire (busy)", "release"} <= {row["name"] for row in rows if row["num_requests"]}
    # The oldest redis-py leaves the sockets of a cluster to the garbage collector.
    fresh.test("-W", "ignore::pytest.PytestUnraisableExceptionWarning", *SDK)


def add_and_use_servers(fresh: Fresh) -> None:
    install(fresh, from_git("server"), *pins("server"))
    said = fresh.serve()
    assert said["compiled"] is False
    assert "HOLDFAST_COMPILE=1" in said["advice"]
    fresh.test(*SERVERS, *GRPC_SERVER)
    install(fresh, "--upgrade", f"grpcio=={SUPPORTED_SERIES[-1]}.*", "protobuf<8")  # the limit of grpcio's packages
    fresh.in_cluster(fresh.bin / "python", "-W", "error", APPLICATION)
    fresh.test(*GRPC_SERVER, "tests/system/integration/tls/test_tls_fronts.py")


@pytest.mark.long
@pytest.mark.timeout(TIMEOUT_S)
@needs(python_3_11)
def test_extras_work_beside_oldest_dependencies_and_upgrade_none_of_them(tmp_path: Path) -> None:
    require_commit("HEAD")
    fresh = Fresh(tmp_path)
    add_sdk_without_changing_application(fresh)
    use_sdk(fresh)
    add_and_use_servers(fresh)
