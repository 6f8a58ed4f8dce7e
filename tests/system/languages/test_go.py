"""Tests specific to the Go client in ``clientsdk/languages/go``."""

from __future__ import annotations

import re

import pytest

from tests.support.optional import needs

from .proxy import HoldProxy
from .scenario import Program, await_free, build_go

pytestmark = [needs("go"), pytest.mark.long]

PROGRAM = """
package main

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"example/holdfast"
)

type logged struct{ next http.RoundTripper }

func (l logged) RoundTrip(request *http.Request) (*http.Response, error) {
	fmt.Println(request.URL.Path)
	return l.next.RoundTrip(request)
}

func main() {
	http.DefaultTransport = logged{http.DefaultTransport}
	lock, err := holdfast.Client{}.Hold(context.Background(), "wrapped", holdfast.Options{TTL: 2 * time.Minute})
	if err != nil {
		panic(err)
	}
	lock.Release()
}
"""


def test_ttl_without_a_unit_is_refused(cluster, tmp_path):
    program = PROGRAM.replace("2 * time.Minute", "time.Duration(30)").replace("panic(err)", "fmt.Println(err); return")
    with Program([build_go(program, tmp_path)], cluster) as running:
        assert running.said() == "holdfast: TTL must be a duration such as 30 * time.Second, got 30ns"


def test_requests_go_through_the_transport_that_the_program_has_wrapped(cluster, tmp_path):
    with Program([build_go(PROGRAM, tmp_path)], cluster) as running:
        assert [running.said(), running.said()] == ["/v1/hold", "/v1/release"]
        await_free(cluster, "wrapped")


def test_wait_ends_before_the_deadline_but_its_error_comes_at_the_deadline(cluster, tmp_path):
    main = """
func main() {
	for i := 0; i < 2; i++ {
		ctx, cancel := context.WithTimeout(context.Background(), 4*time.Second)
		_, err := holdfast.Client{}.Hold(ctx, "deadline", holdfast.Options{Wait: time.Minute})
		fmt.Println(err, err == ctx.Err())
		cancel()
	}
}
"""
    program, waits = build_go(PROGRAM.partition("func main")[0] + main, tmp_path), []
    with HoldProxy(cluster.http_url) as proxy:
        proxy.should_cut = lambda _, data, is_request: waits.extend(re.findall(rb'"wait_ms":(\d+)', data))
        with Program([program], cluster, proxy.url) as running:
            assert [running.said(), running.said()] == ["<nil> true", "context deadline exceeded true"]
    assert 3000 < max(map(int, waits)) <= 3750
