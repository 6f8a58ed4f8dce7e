"""Tests specific to the Go client in ``clientsdk/languages/go``."""

from __future__ import annotations

import re

import pytest

from tests.support.optional import needs
from tests.system.integration.examples import blocks

from .options import OptionTests
from .proxy import HoldProxy
from .scenario import CLIENTS, PATIENCE_S, Program, await_free, build_go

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


OPTIONS = """
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	"example/holdfast"
)

// Released programs may depend on these forms.
var _ = holdfast.Client{"", ""} == holdfast.Client{}
var _ func(context.Context, string, holdfast.Options) (*holdfast.Lock, error) = holdfast.Client{}.Hold

func run(action, name string, more []string) error {
	ctx, cancel := context.WithCancel(context.Background())
	if action == "get" {
		state, err := holdfast.Client{}.Get(ctx, name)
		if err != nil {
			return err
		}
		fmt.Println(state.Name, state.Held, state.HolderCount, state.Waiters, state.Capacity)
		for _, h := range state.Holders {
			fmt.Printf("%d %s %d %d x%x\\n", h.Token, h.Mode, h.Permits, h.Process.PID, h.Metadata)
		}
		return nil
	}
	mode := holdfast.Shared()
	if more[0] == "permits" {
		permits, _ := strconv.Atoi(more[1])
		capacity, _ := strconv.Atoi(more[2])
		mode = holdfast.Permits(permits, capacity)
	}
	if action == "cancel" {
		go func() { fmt.Scanln(); cancel() }()
		defer time.Sleep(time.Minute)
	}
	locker := holdfast.Client{}.With(mode, holdfast.Metadata(more[3]))
	return locker.WithLock(ctx, name, holdfast.Options{time.Minute, time.Minute}, func(lock *holdfast.Lock) error {
		fmt.Println("held", lock.Token)
		fmt.Scanln()
		return nil
	})
}

func main() {
	var problem *holdfast.Problem
	if err := run(os.Args[1], os.Args[2], os.Args[3:]); errors.As(err, &problem) {
		fmt.Println(problem.Code)
	} else if err != nil {
		fmt.Println(err)
	}
}
"""


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    return [build_go(OPTIONS, tmp_path_factory.mktemp("options"))]


class TestOptions(OptionTests):
    def test_metadata_that_is_not_utf8_is_refused(self, command, cluster):
        with Program([*command, "hold", "binary", "shared", "0", "0", b"\xff"], cluster) as running:
            assert running.said() == r'holdfast: metadata must be UTF-8, got "\xff"'


def test_cancelled_observer_and_candidate_leave_no_goroutine(cluster, tmp_path):
    main = """
func main() {
	election := holdfast.Client{}.Election("cancelled")
	leadership, _ := election.Campaign(context.Background(), "first", holdfast.Options{})
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	observations := election.Observe(ctx)
	election.Observe(ctx) // It is never read.
	_, err := election.Campaign(ctx, "second", holdfast.Options{})
	fmt.Println(err)
	leadership.Release()
	for range observations {
	}
	for stacks := make([]byte, 1<<20); bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("holdfast.")); {
		time.Sleep(50 * time.Millisecond)
	}
	fmt.Println(election.Leader(context.Background()))
}
"""
    head = PROGRAM.partition("type logged")[0].replace('"net/http"', '"bytes"\n"runtime"')
    with Program([build_go(head + main, tmp_path, with_recipes=True)], cluster) as running:
        assert running.said() == "context deadline exceeded"
        assert running.said() == "{ 0} holdfast: the election has no leader"


def test_semaphore_and_checkpoint_in_the_readme_run(cluster, tmp_path):
    first, semaphore, checkpoint, *_ = blocks((CLIENTS / "go/README.md").read_text(), "go")
    start = "func main() {\nclient, ctx := holdfast.Client{}, context.Background()\n"
    examples = "".join(f"{{\n{example}log.Print(err)\n}}\n" for example in (semaphore, checkpoint, checkpoint))
    source = f"{first.partition('func main')[0]}{start}{examples}}}"
    with Program([build_go(source, tmp_path)], cluster) as running:
        assert running.said().startswith("report 7 on ")
        assert running.said().startswith("continuing after ")
        assert running.said() == 'continuing after "order 1700"'
        assert running.process.wait(PATIENCE_S) == 0  # Other examples need its permit.
