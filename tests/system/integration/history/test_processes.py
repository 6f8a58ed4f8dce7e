"""Tests that every interface shows the host, process id and program of holders, waiters, sessions and past holds."""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import ProcessInfo
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2, admin_pb2_grpc, locks_pb2, locks_pb2_grpc
from tests.agent.conftest import RunningAgent
from tests.system.integration.running import HOLDFAST

pytestmark = pytest.mark.long

BILLING = ProcessInfo("web-1", 4711, "billing")
HEADER = "host=web-1,pid=4711,program=billing"
FORKING = """
import os, sys, holdfast.sync
client = holdfast.sync.connect()
with client.lock(sys.argv[1] + "/parent"):
    if not (child := os.fork()):
        with client.lock(sys.argv[1] + "/child"):
            print(os.getpid(), flush=True)
            sys.stdin.read()
        os._exit(0)
    os.waitpid(child, 0)
"""


@pytest.fixture(scope="module")
def service():
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def urls(service, tmp_path_factory):
    with RunningAgent(service, tmp_path_factory.mktemp("processes") / "agent.sock") as agent:
        yield {"direct": service.url, "agent": f"holdfast+unix://{agent.path}"}


@pytest.fixture(params=["direct", "agent"])
def way(request):
    return request.param


@pytest.fixture
def reader(service):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


def test_parent_and_forked_child_are_shown_without_their_arguments(service, urls, way, reader, tmp_path):
    script = tmp_path / "worker.py"
    script.write_text(FORKING)
    environment = {**os.environ, **service.environment, "HOLDFAST_URL": urls[way]}
    command = [sys.executable, str(script), f"fork/{way}", "--password=secret"]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        pids = {f"fork/{way}/child": int(parent.stdout.readline()), f"fork/{way}/parent": parent.pid}
        expected = {name: ProcessInfo(socket.gethostname(), pid, "worker.py") for name, pid in pids.items()}

        assert {lock.name: lock.holders[0].process for lock in reader.list(f"fork/{way}/")} == expected
        assert {name: reader.get(name).holders[0].process for name in pids} == expected
        for words in (["list"], ["list", "--tenant", "default"], ["locks", "history", f"fork/{way}/parent"]):
            shown = subprocess.check_output([HOLDFAST, *words], env={**environment, **service.environment}, text=True)
            assert f"worker.py (pid {parent.pid} on " in shown


def test_reused_lock_shows_its_current_user(service, urls, way, reader):
    name = f"reused/{way}"
    for pid in (1, 2, 1, 0):
        process = ProcessInfo(pid=pid) if pid else False
        with holdfast.sync.connect(urls[way], service.api_key, process=process) as client:
            for _ in range(3):
                with client.lock(name):
                    pass
            with client.lock(name):
                assert [lock.holders[0].process for lock in reader.list(name)] in ([None], [process])
                assert reader.get(name).holders[0].process == (process or None)


async def test_waiter_timeout_session_and_history_name_the_process(service, urls, way):
    name, waiting = f"all/{way}", ProcessInfo("web-2", 7, "report")
    async with (
        holdfast.connect(urls[way], service.api_key, held_by="agent", process=BILLING) as holder,
        holdfast.connect(urls[way], service.api_key, held_by="agent", process=waiting) as waiter,
        holdfast.admin.connect(service.url, service.api_key) as admin,
    ):
        async with holder.lock(name, metadata=b"run 12") as lock:
            for wait in (0, 0.05):
                with pytest.raises(holdfast.LockTimeout, match=r"held by billing \(pid 4711 on web-1\)$") as caught:
                    await asyncio.create_task(waiter.lock(name, wait=wait).acquire())
                assert (caught.value.holder, caught.value.holder_token) == (BILLING, lock.token)
            queued = asyncio.create_task(waiter.lock(name).acquire())
            while not (found := await admin.history(name)).waiters:
                pass
            assert [each.process for each in found.waiters] == [waiting]
            queued.cancel()
        first = (await admin.history(name)).past[-1]
        assert (first.process, first.metadata) == (BILLING, "run 12")

        async with holder.session() as session, session.lock(f"{name}/in-session"):
            assert {each.process async for each in admin.sessions()} == {BILLING}
            assert {each.process async for each in waiter.sessions()} == {BILLING}


async def test_timeout_says_whether_the_calling_task_holds_the_lock(service, urls, way):
    async def attempt(client):
        with pytest.raises(holdfast.LockTimeout) as caught:
            await client.lock(f"task/{way}", wait=0.01).acquire()
        return caught.value.held_by_caller, str(caught.value).endswith("the calling task holds it itself")

    async with (
        holdfast.connect(urls[way], service.api_key, held_by="agent") as client,
        holdfast.connect(service.url, service.api_key) as other,
        client.lock(f"task/{way}"),
    ):
        assert await attempt(client) == await attempt(other) == (True, True)
        assert await asyncio.create_task(attempt(client)) == (False, False)


@pytest.mark.parametrize("wait", [0, 0.01])
@pytest.mark.parametrize("shared", [False, True])
def test_timeout_says_whether_the_calling_thread_holds_the_lock(service, urls, way, reader, wait, shared):
    name = f"thread/{way}/{wait}/{shared}"

    def attempt():
        with pytest.raises(holdfast.LockTimeout) as caught, client.lock(name, wait=wait):
            pass
        return caught.value.held_by_caller, str(caught.value).endswith("the calling thread holds it itself")

    with holdfast.sync.connect(urls[way], service.api_key) as client, ThreadPoolExecutor(1) as pool:
        first = reader.lock(name, shared=True) if shared else contextlib.nullcontext()
        with ThreadPoolExecutor(1) as another:
            another.submit(first.__enter__).result()
            with client.lock(name, shared=shared):
                assert attempt() == (True, True)
                assert pool.submit(attempt).result() == (False, False)


@pytest.mark.parametrize("wait", [0, 1])
def test_timeout_of_a_lock_set_says_whether_the_calling_thread_holds_the_lock(service, urls, way, wait):
    name = f"set/{way}/{wait}"

    def attempt():
        with pytest.raises(holdfast.LockTimeout) as caught, client.lock_all([f"a/{name}", name], wait=wait):
            pass
        return caught.value.name, caught.value.holder, caught.value.held_by_caller

    with holdfast.sync.connect(urls[way], service.api_key, process=BILLING) as client, client.lock(name):
        assert attempt() == (name, BILLING, True)
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(attempt).result() == (name, BILLING, False)


def test_http_header_describes_locks_and_sessions(service, reader):
    with httpx.Client(base_url=service.http_url, headers={"Authorization": f"Bearer {service.api_key}"}) as http:
        described = {"Holdfast-Process": HEADER}
        http.post("/v1/acquire", json={"name": "http/plain"}, headers=described).raise_for_status()
        http.post("/v1/acquire", json={"name": "http/anonymous"}).raise_for_status()
        session = http.post("/v1/sessions", json={}, headers=described).json()["session"]
        http.post("/v1/acquire", json={"name": "http/session", "session": session}).raise_for_status()

        fields = {"host": "web-1", "pid": 4711, "program": "billing"}
        locks = http.get("/v1/locks", params={"prefix": "http/"}).json()["locks"]
        assert {lock["name"]: lock["holders"][0]["process"] for lock in locks} == {
            "http/plain": fields, "http/session": fields, "http/anonymous": None,
        }  # fmt: skip
        assert fields in [part["process"] for part in http.get("/v1/sessions").json()["sessions"]]
        assert "held by billing (pid 4711 on web-1)" in http.post("/v1/acquire", json={"name": "http/plain"}).text
        assert "held by a client at 127.0.0.1" in http.post("/v1/acquire", json={"name": "http/anonymous"}).text
        refused = http.post("/v1/acquire", json={"name": "http/bad"}, headers={"Holdfast-Process": "pid=x"})
        assert (refused.status_code, reader.get("http/bad").held) == (400, False)
        assert "Holdfast-Process" in json.dumps(http.get("/openapi.json").json()["paths"]["/v1/acquire"])
        http.post("/v1/sessions/end", json={"session": session})


def test_grpc_metadata_describes_locks_and_history(service):
    key = ("authorization", f"Bearer {service.api_key}")
    with grpc.insecure_channel(service.grpc_address) as channel:
        locks, admin = locks_pb2_grpc.LockServiceStub(channel), admin_pb2_grpc.AdminServiceStub(channel)
        asked = locks_pb2.AcquireRequest(name="grpc/a", metadata="run 3")
        grant = locks.Acquire(asked, metadata=[key, ("holdfast-process", HEADER)]).grant
        shown = locks.Get(locks_pb2.GetRequest(name="grpc/a"), metadata=[key]).lock.holders[0].caller.process
        assert (shown.host, shown.pid, shown.program) == ("web-1", 4711, "billing")
        listed = admin.ListTenantLocks(admin_pb2.ListTenantLocksRequest(prefix="grpc/", order_by="age"), metadata=[key])
        assert listed.locks[0].holders[0].caller.process == shown

        locks.Release(locks_pb2.ReleaseRequest(grant={"lock_id": grant.lock_id}), metadata=[key])
        (past,) = admin.GetLockHistory(admin_pb2.GetLockHistoryRequest(name="grpc/a"), metadata=[key]).past
        assert (past.caller.process, past.metadata) == (shown, b"run 3")
        with pytest.raises(grpc.RpcError, match="must be a list such as") as caught:
            locks.Acquire(asked, metadata=[key, ("holdfast-process", "billing")])
        assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
