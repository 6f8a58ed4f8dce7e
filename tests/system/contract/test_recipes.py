"""The recipes behave alike over HTTP and gRPC, work together with the SDK's, and keep the rules of other requests."""

from __future__ import annotations

import asyncio
import base64
import json
import time
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import grpc
import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message_factory import GetMessageClass

import holdfast
import holdfast.admin
from holdfast.fencing import TokenTooOld
from holdfast.v1 import locks_pb2, recipes_pb2
from holdfast_common.protocol.text.metadata import metadata_bytes
from tests.router.grpc.calling import Refusal
from tests.support.polling import until
from tests.support.seeds import unique_text

from .conftest import client_of

YEAR_MS = 366 * 86_400_000
YEARLY = {"every_ms": YEAR_MS, "timezone": "UTC"}
POLL_S = 0.06  # This stays within the rate limit of administration requests.
PATIENCE_S = 20
RPCS = {
    method.name.lower(): method
    for file in (locks_pb2, recipes_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
RPCS |= {"gate": RPCS["passgate"], "election": RPCS["getelection"], "checkpoint": RPCS["savecheckpoint"]}


class Refused(Exception):
    def __init__(self, code, facts):
        super().__init__(code)
        self.facts = facts


class Http:
    def __init__(self, cluster, key):
        self.client = client_of(cluster, key)

    async def __call__(self, request, /, request_id="", **fields):
        headers = {"Idempotency-Key": request_id} if request_id else {}
        if request == "election":
            response = await self.client.get("/v1/election", params=fields)
        else:
            response = await self.client.post(f"/v1/{request}", json=fields, headers=headers)
        result = response.json()
        if response.is_error:
            raise Refused(result["code"], {name: str(value).lower() for name, value in result.items()})
        return result

    async def observe(self, name):
        async with self.client.stream("GET", "/v1/observe", params={"name": name}) as response:
            if response.is_error:
                raise Refused(json.loads(await response.aread())["code"], {})
            async for line in response.aiter_lines():
                if line.startswith("data: "):
                    leader = json.loads(line[6:])["leader"]
                    yield leader and (leader["value"], leader["token"])

    async def checkpoints(self, name):
        """Yield a name's checkpoint from a get, from a list, and then from each event of a watch."""

        def checkpoint_of(state):
            saved = state["checkpoint"]
            data = saved and metadata_bytes(saved["data"], saved["data_base64"])
            return saved and (data, saved["token"], saved["restored"])

        yield checkpoint_of(await self("get", name=name))
        yield checkpoint_of(*(await self.client.get("/v1/locks", params={"prefix": name})).json()["locks"])
        async with self.client.stream("GET", "/v1/watch", params={"name": name}) as response:
            async for line in response.aiter_lines():
                if line.startswith("data: "):
                    yield checkpoint_of(json.loads(line[6:]))

    async def close(self):
        await self.client.aclose()


class Grpc:
    """Takes the fields of the HTTP requests, and returns results with the fields of the HTTP responses."""

    def __init__(self, cluster, key):
        self._channel = grpc.aio.insecure_channel(cluster.grpc_address)
        self._options = {"metadata": [("authorization", f"Bearer {key}")], "timeout": PATIENCE_S}

    def _start(self, request, fields):
        method = RPCS[request]
        if "lock_id" in fields:
            fields["grant"] = {"lock_id": fields.pop("lock_id")}
        for name in [name for name in fields if name.endswith("_ms")]:
            fields[name.removesuffix("_ms")] = f"{fields.pop(name) / 1000}s"
        if "data" in fields:
            fields["data"] = base64.b64encode(fields["data"].encode(errors="surrogateescape")).decode()
        if "mode" in fields:
            fields["mode"] = f"LOCK_MODE_{fields['mode'].upper()}"
        kind = self._channel.unary_stream if method.server_streaming else self._channel.unary_unary
        call = kind(
            f"/{method.containing_service.full_name}/{method.name}",
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )
        return call(ParseDict(fields, GetMessageClass(method.input_type)()).SerializeToString(), **self._options)

    async def __call__(self, request, /, **fields):
        try:
            response = await self._start(request, fields)
        except grpc.aio.AioRpcError as error:
            raise _refused(error) from None
        if request == "election":
            leader = {"value": response.leader.value.decode()} if response.HasField("leader") else None
            return {"leader": leader, "candidates": [{"value": value.decode()} for value in response.candidates]}
        result = MessageToDict(response, always_print_fields_with_no_presence=True, preserving_proto_field_name=True)
        if "grant" in result:
            result |= result.pop("grant") | {"token": response.grant.token}
        if "window" in result:
            result["window_ms"] = response.window.ToMilliseconds()
        return result

    async def observe(self, name):
        try:
            async for each in self._start("observe", {"name": name}):
                yield (each.leader.value.decode(), each.leader.token) if each.HasField("leader") else None
        except grpc.aio.AioRpcError as error:
            raise _refused(error) from None

    async def checkpoints(self, name):
        def checkpoint_of(lock):
            saved = lock.checkpoint
            return (saved.data, saved.token, saved.restored) if lock.HasField("checkpoint") else None

        yield checkpoint_of((await self._start("get", {"name": name})).lock)
        yield checkpoint_of(*(await self._start("list", {"prefix": name})).locks)
        async for each in self._start("watch", {"name": name}):
            yield checkpoint_of(each.lock)

    async def close(self):
        await self._channel.close()


def _refused(error):
    refusal = Refusal(error)
    return Refused(refusal.reason.lower().replace("_", "-"), dict(refusal.details["ErrorInfo"].metadata))


@pytest.fixture(params=[Http, Grpc], ids=["http", "grpc"])
async def connect(request, cluster):
    opened = []

    def connect(key):
        opened.append(request.param(cluster, key))
        return opened[-1]

    yield connect
    for each in opened:
        await each.close()


@pytest.fixture
def call(connect, cluster):
    return connect(cluster.api_key)


@pytest.fixture
async def sdk(cluster):
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        yield client


@pytest.fixture
async def operator(cluster):
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
        yield admin


@pytest.fixture
def name():
    return f"r{unique_text()}"


async def refused(code, work):
    with pytest.raises(Refused, match=f"^{code}$") as caught:
        await work
    return caught.value.facts


async def waiters_reach(sdk, name, count):
    async def is_reached():
        return (await sdk.get(name)).waiters == count

    await until(is_reached, PATIENCE_S, interval_s=POLL_S)


async def test_job_started_by_many_callers_at_once_runs_once_and_the_sdk_skips_it(call, sdk, name):
    tries = await asyncio.gather(*(call("once", name=name, **YEARLY) for _ in range(8)), return_exceptions=True)
    [run] = [each for each in tries if isinstance(each, dict)]
    assert {str(each) for each in tries if each is not run} == {"not-due"}
    assert run["window_ms"] == int(time.time() * 1000) // YEAR_MS * YEAR_MS
    await call("done", receipt=run["receipt"])
    assert not (await sdk.get(name)).holders
    assert (await refused("not-due", call("once", name=name, **YEARLY)))["running"] == "false"
    assert not await sdk.once(name, every=YEAR_MS / 1000, timezone="UTC").acquire(blocking=False)


async def test_job_with_a_schedule_runs_once_for_its_latest_time_and_the_sdk_skips_it(call, sdk, name):
    scheduled = datetime.now(ZoneInfo("Asia/Kolkata")).replace(second=0, microsecond=0) - timedelta(hours=1)
    job = {"schedule": f"{scheduled.minute} {scheduled.hour} * * *", "timezone": "Asia/Kolkata"}
    run = await call("once", name=name, **job)
    assert run["window_ms"] == scheduled.timestamp() * 1000
    await call("done", receipt=run["receipt"])
    await refused("not-due", call("once", name=name, **job))
    assert not await sdk.once(name, **job).acquire(blocking=False)


async def test_job_counts_weekdays_as_cron_does(call, name):
    run = await call("once", name=name, schedule="0 0 * * 5", timezone="UTC")
    assert time.strftime("%a", time.gmtime(run["window_ms"] // 1000)) == "Fri"
    await call("done", receipt=run["receipt"])


async def test_job_with_retry_runs_again_until_its_success_is_recorded(call, name):
    job = {"name": name, "every_ms": YEAR_MS, "retry": True, "timezone": "Europe/Berlin"}
    failed = await call("once", **job)
    assert (await refused("not-due", call("once", **job)))["running"] == "true"
    await call("release", lock_id=failed["lock_id"])
    await refused("lock-lost", call("done", receipt=failed["receipt"]))
    await call("done", receipt=(await call("once", **job))["receipt"])
    await refused("not-due", call("once", **job))


async def test_each_offer_is_claimed_once_and_a_released_one_returns(call, sdk, name):
    names = [f"{name}/{number}" for number in range(8)]
    assert await sdk.offer(names[0]) == 1
    assert (await call("offer", names=[*names, f"{name}/gone"]))["count"] == 8
    assert (await call("withdraw", names=[f"{name}/gone", f"{name}/never"]))["count"] == 1
    failed, *claims = await asyncio.gather(*(call("claim", prefix=f"{name}/", wait_ms=10_000) for _ in names))
    assert sorted(each["name"] for each in (failed, *claims)) == names
    for claim in claims:
        await call("renew", lock_id=claim["lock_id"])
        await call("done", receipt=claim["receipt"])
    await refused("lock-timeout", call("claim", prefix=f"{name}/"))
    await sdk.release(failed["lock_id"])  # No lock object relies on the grant, so this frees it at once.
    assert (await call("claim", prefix=f"{name}/"))["name"] == failed["name"]
    await refused("lock-lost", call("done", receipt=failed["receipt"]))


async def test_claim_by_names_takes_the_free_one_and_shows_its_caller(call, sdk, name):
    async with sdk.lock(f"{name}/a"):
        claim = await call("claim", names=[f"{name}/a", f"{name}/b"], metadata="worker")
    [holder] = (await sdk.get(f"{name}/b")).holders
    assert (holder.token, holder.metadata, holder.address) == (claim["token"], b"worker", "127.0.0.1")


async def test_observer_sees_each_leader_and_value_but_not_the_queue(call, sdk, name):
    leaders = call.observe(name)
    assert await anext(leaders) is None
    first = await call("campaign", name=name, value="a")
    assert await anext(leaders) == ("a", first["token"])
    second = asyncio.ensure_future(call("campaign", name=name, value="b", wait_ms=10_000))
    await waiters_reach(sdk, name, 1)
    await call("proclaim", lock_id=first["lock_id"], value="a2")
    assert await anext(leaders) == ("a2", first["token"])
    state = await call("election", name=name)
    assert [each["value"] for each in (state["leader"], *state["candidates"])] == ["a2", "b"]
    assert (await sdk.election(name).leader()).value == b"a2"
    await call("release", lock_id=first["lock_id"])
    assert await anext(leaders) == ("b", (await second)["token"])
    await refused("lock-lost", call("proclaim", lock_id=first["lock_id"], value="late"))
    await leaders.aclose()


async def test_gate_rejects_a_lower_token_for_every_interface(call, sdk, name):
    await call("gate", name=name, token=7)
    await call("gate", name=name, token=7, keep_ms=0)
    assert (await refused("token-too-old", call("gate", name=name, token=6)))["newest"] == "7"
    with pytest.raises(TokenTooOld):
        await sdk.gate(name, 6)


async def test_checkpoint_shows_in_get_list_and_watch_and_outlives_its_holder(call, sdk, name):
    async with sdk.lock(name) as lock:
        await lock.save_checkpoint(b"\xff\x00")
        saved = (b"\xff\x00", lock.token, False)
    checkpoints = call.checkpoints(name)
    assert [await anext(checkpoints) for _ in range(3)] == [saved] * 3
    grant = await call("acquire", name=name)
    assert await anext(checkpoints) == saved
    await call("checkpoint", lock_id=grant["lock_id"], sequence=1, data="é")
    assert await anext(checkpoints) == ("é".encode(), grant["token"], False)
    await call("checkpoint", lock_id=grant["lock_id"], sequence=2, data="")
    assert await anext(checkpoints) is None
    await checkpoints.aclose()


async def test_grpc_saves_binary_data(cluster, sdk, name):
    call = Grpc(cluster, cluster.api_key)
    async with sdk.lock(name) as lock:
        await call("checkpoint", grant={"name": name, "token": lock.token}, sequence=1, data="\udcff")
        assert await lock.load_checkpoint() == b"\xff"
    await call.close()


async def test_refused_save_keeps_the_checkpoint(call, sdk, name):
    grant = {"lock_id": (await call("acquire", name=name))["lock_id"]}
    for _ in range(2):
        await call("checkpoint", **grant, sequence=5, data="kept")
    for sequence in (4, 5):
        facts = await refused("conflict", call("checkpoint", **grant, sequence=sequence, data="late"))
        assert (facts["highest_sequence"], facts["definite"]) == ("5", "true")
    for fields in ({}, {"sequence": 0}, {"sequence": 2**53}):
        await refused("invalid-argument", call("checkpoint", **grant, **fields, data="x"))
    for data in ("x" * 1025, "é" * 513):
        await refused("invalid-argument", call("checkpoint", **grant, sequence=6, data=data))
    await call("release", **grant)
    await refused("lock-lost", call("checkpoint", **grant, sequence=6, data="ended"))
    shared = await call("acquire", name=name, mode="shared")
    await refused("invalid-argument", call("checkpoint", lock_id=shared["lock_id"], sequence=1, data="shared"))
    assert (await sdk.get(name)).checkpoint.data == b"kept"


async def test_save_beyond_a_quota_is_refused(connect, operator, name):
    call = connect((await operator.create_tenant(name, held=1, metadata_bytes=4)).api_key)
    grant = {"lock_id": (await call("acquire", name="a"))["lock_id"]}
    for data in ("large", "new"):
        await refused("quota-exceeded", call("checkpoint", **grant, sequence=1, data=data))


async def test_tree_lock_excludes_its_folder_and_its_files(call, sdk, name):
    folder = f"{{{name}}}/docs"
    grant = await call("acquire", name=folder, tree=True, mode="shared", request_id=name)
    assert (await call("acquire", name=folder, tree=True, mode="shared", request_id=name))["token"] == grant["token"]
    await refused("lock-timeout", call("acquire", name=f"{folder}/a", tree=True))
    assert await sdk.try_lock(f"{{{name}}}", tree=True) is None
    await call("acquire", name=f"{folder}/a", tree=True, mode="shared")


@pytest.mark.parametrize(("recipe", "fields"), [("campaign", {}), ("once", {**YEARLY, "retry": True})])
async def test_repeated_request_gets_the_same_grant(call, name, recipe, fields):
    first = await call(recipe, name=name, request_id=name, **fields)
    assert (await call(recipe, name=name, request_id=name, **fields))["token"] == first["token"]


async def test_repeated_changes_have_no_further_effect(call, name):
    offer = {"names": [f"{name}/1"], "request_id": f"{name}offer"}
    withdrawal = offer | {"request_id": f"{name}withdraw"}
    await call("withdraw", **withdrawal)
    await call("offer", **offer)
    assert (await call("withdraw", **withdrawal))["count"] == 0
    claim = await call("claim", prefix=f"{name}/")
    for value in "aba":
        await call("proclaim", lock_id=claim["lock_id"], value=value, request_id=name + value)
    assert (await call("election", name=claim["name"]))["leader"]["value"] == "b"
    for _ in range(2):
        await call("done", receipt=claim["receipt"], request_id=name)
    assert (await call("offer", **offer))["count"] == 1
    await refused("lock-timeout", call("claim", prefix=f"{name}/"))


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["campaign", "once", "claim"])
async def test_caller_that_leaves_while_waiting_gets_no_lock(connect, operator, name, recipe):
    async def waiters_are(count):
        async def is_reached():
            [usage] = [each async for each in operator.usage(name)]
            return usage.quotas["waiters"].used == count

        await until(is_reached, PATIENCE_S, interval_s=POLL_S)

    call = connect((await operator.create_tenant(name)).api_key)
    fields = {"campaign": {"name": "a"}, "once": {"name": "a", **YEARLY}, "claim": {"names": ["a"]}}
    held = await call("acquire", name="a", ttl_ms=600_000)
    waiting = asyncio.ensure_future(call(recipe, wait_ms=300_000, **fields[recipe]))
    await waiters_are(1)
    waiting.cancel()
    await waiters_are(0)
    await call("release", lock_id=held["lock_id"])
    await call(recipe, **fields[recipe])


@pytest.mark.parametrize(
    ("code", "recipe", "fields"),
    [
        ("invalid-argument", "once", {"name": "a"}),
        ("invalid-argument", "once", {"name": "a", "every_ms": 1000, "timezone": "Europe/Nowhere"}),
        ("invalid-argument", "once", {"name": "a", "every_ms": 1000, "offset_ms": 1000}),
        ("invalid-argument", "once", {"name": "a", "schedule": "@daily"}),
        ("invalid-argument", "once", {"name": "a", "schedule": "0 0 30 2 *", "timezone": "UTC"}),
        ("invalid-argument", "once", {"name": "a", "schedule": "@daily", "timezone": "UTC", "every_ms": 1000}),
        ("invalid-argument", "once", {"name": "a", "schedule": "0 0 1,15 * fri", "timezone": "UTC"}),
        ("invalid-argument", "once", {"name": "a", "every_ms": 3_600_001}),
        ("invalid-argument", "once", {"name": "a", "every_ms": 30 * 86_400_000, "timezone": "UTC"}),
        ("invalid-argument", "claim", {}),
        ("invalid-argument", "claim", {"prefix": "a"}),
        ("invalid-argument", "claim", {"prefix": "a/", "names": ["a/1"]}),
        ("invalid-name", "offer", {"names": ["no separator"]}),
        ("invalid-argument", "offer", {"names": [f"a/{number}" for number in range(257)]}),
        ("invalid-argument", "done", {"receipt": "hfr1_madeup"}),
        ("invalid-argument", "gate", {"name": "a", "token": 0}),
        ("invalid-name", "acquire", {"name": "no/tag", "tree": True}),
        ("invalid-argument", "acquire", {"name": "{a}", "tree": True, "steal": True}),
    ],
)
async def test_invalid_request_is_rejected_without_effect(call, code, recipe, fields):
    assert (await refused(code, call(recipe, **fields)))["definite"] == "true"


async def test_role_prefix_and_tenant_limit_every_recipe(connect, operator, name):
    owner = connect((await operator.create_tenant(name)).api_key)
    reader = connect((await operator.create_key(name, role="read")).api_key)
    confined = connect((await operator.create_key(name, prefix="mine/")).api_key)
    run = await owner("once", name="job", **YEARLY, retry=True)
    changes = [
        ("once", {"name": "a", "every_ms": 1000}),
        ("offer", {"names": ["mine/1", "a/1"]}),
        ("withdraw", {"names": ["mine/1", "a/1"]}),
        ("claim", {"prefix": "a/"}),
        ("claim", {"names": ["mine/1", "a/1"]}),
        ("done", {"receipt": run["receipt"]}),
        ("campaign", {"name": "a"}),
        ("proclaim", {"lock_id": run["lock_id"], "value": "x"}),
        ("checkpoint", {"lock_id": run["lock_id"], "sequence": 1, "data": "x"}),
        ("gate", {"name": "a", "token": 1}),
    ]
    for recipe, fields in changes:
        await refused("forbidden", reader(recipe, **fields))
        await refused("forbidden", confined(recipe, **fields))
    await refused("forbidden", confined("election", name="job"))
    await refused("forbidden", anext(confined.observe("job")))
    assert (await reader("election", name="job"))["leader"] is not None
    assert (await confined("offer", names=["mine/1"]))["count"] == 1
    stranger = connect((await operator.create_tenant(f"{name}b")).api_key)
    await refused("invalid-argument", stranger("done", receipt=run["receipt"]))
    await refused("lock-timeout", stranger("claim", prefix="mine/"))


async def test_each_offered_name_is_charged_and_done_is_accepted_beyond_the_rate(connect, operator, name):
    call = connect((await operator.create_tenant(name, rate=1, burst=60)).api_key)
    claim = await call("claim", names=["a/0"])
    names = [f"a/{number}" for number in range(50)]

    async def offer_four_times():
        for _ in range(4):
            await call("offer", names=names)

    await refused("throttled", offer_four_times())
    await call("done", receipt=claim["receipt"])


async def test_gate_checks_a_retry_with_the_same_idempotency_key_again(http, name):
    async def status(token, key):
        return (
            await http.post("/v1/gate", json={"name": name, "token": token}, headers={"Idempotency-Key": key})
        ).status_code

    assert [await status(1, name), await status(2, f"{name}b"), await status(1, name)] == [200, 200, 409]


async def test_repeated_claim_and_done_get_their_first_responses(cluster, name):
    call = Http(cluster, cluster.api_key)
    await call("offer", names=[f"{name}/1", f"{name}/2"])
    first, again = [await call("claim", prefix=f"{name}/", request_id=name) for _ in range(2)]
    assert (again["name"], again["receipt"]) == (first["name"], first["receipt"])
    for _ in range(2):
        await call("done", receipt=first["receipt"], request_id=f"{name}done")
    await call.close()


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["once", "claim"])
async def test_resumable_grant_survives_a_release_without_its_secret_until_it_is_done(cluster, sdk, name, recipe):
    call = Http(cluster, cluster.api_key)
    fields = {"name": name, **YEARLY, "retry": True} if recipe == "once" else {"names": [name]}
    grant = await call(recipe, resumable=True, **fields)
    proof = {"lock_id": grant["lock_id"], "secret": grant["secret"]}
    async with call.client.stream("POST", "/v1/hold/resume", json=proof) as stream:
        assert await anext(stream.aiter_lines()) == "event: kept"
    await call("release", lock_id=grant["lock_id"])
    assert await sdk.try_lock(name) is None
    await call("done", receipt=grant["receipt"])
    assert not (await sdk.get(name)).holders
    await call.close()


async def test_tree_lock_can_be_held_in_a_session_and_by_a_stream(http, sdk, name):
    session = (await http.post("/v1/sessions", json={})).json()["session"]
    assert (await http.post("/v1/acquire", json={"name": f"{{{name}}}/a", "tree": True, "session": session})).is_success
    async with http.stream("POST", "/v1/hold", json={"name": f"{{{name}}}/b", "tree": True}) as stream:
        lines = stream.aiter_lines()
        assert await anext(lines) == "event: granted"
        for folder in "ab":
            assert await sdk.try_lock(f"{{{name}}}/{folder}/file", tree=True) is None
