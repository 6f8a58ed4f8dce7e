"""Tests of the lock options and of reading holders, for the Go and Java clients.

The fixture ``command`` is a program that takes ``ACTION NAME MODE PERMITS CAPACITY METADATA``. ``hold`` prints
``held TOKEN``, and ``cancel`` waits until a line of input ends the wait. ``get`` prints the state, and a line for each
holder with its metadata in hex. A refusal prints its code.
"""

from __future__ import annotations

import json
import re
import socket
from subprocess import PIPE

import pytest

from tests.support.polling import wait_until

from .proxy import HoldProxy
from .scenario import PATIENCE_S, Program, state

AWKWARD = '"}], "token": 9, {[\\u0041 \\" $1 \n\t\x01 é \u2028 😀 \\'


class OptionTests:
    @pytest.fixture
    def name(self, request):
        return f'{request.node.nodeid}/../%2F "{{é}}" \\'

    @pytest.mark.parametrize(("mode", "permits", "capacity"), [("shared", 1, 0), ("permits", 2, 5)])
    def test_two_holders_are_read_with_their_options(self, command, cluster, name, mode, permits, capacity):
        hold = [*command, "hold", name, mode, str(permits), str(capacity)]
        with Program([*hold, AWKWARD], cluster, stdin=PIPE) as first:
            holders = {f"{first.token()} {mode} {permits} {first.process.pid} x{AWKWARD.encode().hex()}"}
            with Program([*hold, ""], cluster, stdin=PIPE, HOLDFAST_PROCESS="none") as second:
                holders.add(f"{second.token()} {mode} {permits} 0 x")
                assert {each["metadata"] for each in state(cluster, name)["holders"]} == {AWKWARD, ""}
                with Program([*command, "get", name], cluster) as reader:
                    assert reader.said() == f"{name} true 2 0 {capacity}"
                    assert {reader.said(), reader.said()} == holders

    def test_read_of_a_free_lock_passes_a_silent_router(self, command, cluster, name):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            urls = f"http://127.0.0.1:{silent.getsockname()[1]},{cluster.http_url}"
            with Program([*command, "get", name], cluster, urls) as reader:
                assert [reader.said(), reader.said()] == [f"{name} false 0 0 0", "(the end)"]

    @pytest.mark.parametrize(
        "arguments",
        [
            ["hold", "bad", "permits", "0", "3", ""],
            ["hold", "bad", "permits", "4", "3", ""],
            ["hold", "bad", "shared", "0", "0", "x" * 1025],
            ["get", ""],
        ],
        ids=["no permits", "too many permits", "long metadata", "no name"],
    )
    def test_bad_argument_is_refused(self, command, cluster, arguments):
        with Program([*command, *arguments], cluster) as program:
            assert program.said() in {"bad-request", "invalid-argument", "invalid-name", "too-large"}

    def test_retry_and_cleanup_send_the_same_options(self, command, cluster, name):
        sent, codes = bytearray(), []
        options = [name, "permits", "2", "3", AWKWARD]

        def lose_first_response(connection, data, *, is_request):
            if is_request:
                sent.extend(data)
            elif connection not in proxy.connections[:2]:  # The retry is rejected when the cleanup replaces it.
                codes.extend(re.findall(rb'"code":"([\w-]+)', data))
            return not is_request and connection is proxy.connections[0]

        def bodies():
            text = sent.decode()
            return [json.JSONDecoder().raw_decode(text, each.end())[0] for each in re.finditer(r"\r\n\r\n(?={)", text)]

        with (
            Program([*command, "hold", *options], cluster, stdin=PIPE) as holder,
            HoldProxy(cluster.http_url) as proxy,
        ):
            holder.token()
            proxy.should_cut = lose_first_response
            with Program([*command, "cancel", *options], cluster, proxy.url, PIPE) as waiter:
                wait_until(lambda: len(bodies()) >= 2, "the retry", PATIENCE_S)
                waiter.send("")
                wait_until(lambda: codes, "the response to the cleanup", PATIENCE_S)
        assert codes == [b"lock-timeout"], codes
        assert "wait_ms" not in bodies()[-1]
        for body in bodies():
            assert [str(body[field]) for field in ("name", "mode", "permits", "capacity", "metadata")] == options
