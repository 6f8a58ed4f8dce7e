"""Tests specific to the Ruby client in ``clientsdk/languages/ruby``."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open
from tests.system.integration.examples import blocks

from .gateway import MAIN
from .proxy import HoldProxy
from .scenario import CLIENTS, PATIENCE_S, Program, await_free, break_lock, state

pytestmark = [needs("ruby"), pytest.mark.long]

RUBY = ["ruby", "-w", "-r", Path(__file__).parents[3] / "clientsdk/languages/ruby/holdfast.rb", "-e"]


def test_bare_rescue_does_not_swallow_a_loss(cluster):
    program = """
$stdout.sync = true
begin
  Holdfast.new.hold('rescued') do |lock|
    puts "held #{lock.token}"
    loop { sleep rescue puts 'swallowed' }
  end
rescue Holdfast::Lost => e
  puts e.reason
end
"""
    with Program([*RUBY, program], cluster) as running:
        running.token()
        break_lock(cluster, "rescued")
        assert running.said() == "forced"


def test_lost_lock_error_passes_through_an_inner_block_and_is_a_standard_error_outside_its_own(cluster):
    program = """
$stdout.sync = true
begin
  Holdfast.new.hold('outer') do |lock|
    Thread.handle_interrupt(Holdfast::Lost => :never) do
      puts "held #{lock.token}"
      sleep 0.02 while lock.held?
      puts 'noticed'
    end
  end
rescue => e
  puts "#{e.is_a?(Holdfast::Lost)} #{e.reason}"
end
begin
  Holdfast.new.hold('outer') do |lock|
    Holdfast.new.hold('inner') { puts "held #{lock.token}"; sleep } rescue puts 'swallowed'
  end
rescue StandardError => e
  puts e.message
end
"""
    with Program([*RUBY, program], cluster) as running:
        running.token()
        break_lock(cluster, "outer")
        assert [running.said(), running.said()] == ["noticed", "true forced"]
        running.token()
        break_lock(cluster, "outer")
        assert running.said() == "outer is lost: forced"


def test_forked_child_neither_releases_nor_keeps_the_lock(cluster):
    program = """
$stdout.sync = true
Holdfast.new.hold('forked', ttl: 4) do |lock|
  exit unless fork
  Process.wait
  fork { puts lock.held?; sleep }
  sleep
end
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "false"
        assert not state(cluster, "forked")["holders"][0]["leaving"]
        os.kill(running.process.pid, signal.SIGKILL)
        await_free(cluster, "forked")


def test_forked_child_does_not_keep_the_lock_through_a_reused_connection(cluster):
    program = """
$stdout.sync = true
holdfast = Holdfast.new
5.times { holdfast.hold('reused') { nil } }
holdfast.hold('reused', ttl: 4) do
  GC.start # It frees the threads that have used the connection.
  fork { puts 'forked'; sleep }
  sleep
end
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "forked"
        os.kill(running.process.pid, signal.SIGKILL)
        await_free(cluster, "reused")


def test_forked_children_do_not_use_the_idle_connections_of_their_parent(cluster):
    program = """
holdfast = Holdfast.new
cycle = ->(name) { 20.times { holdfast.hold(name) { |lock| abort unless lock.name == name && lock.held? } } }
cycle['parent']
children = %w[a b].map { |name| fork { cycle[name] } }
cycle['parent']
p(children.map { |child| Process.wait2(child).last.success? })
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "[true, true]"
        assert not any(state(cluster, name)["held"] for name in ("parent", "a", "b"))


def test_daemonized_program_does_not_keep_the_lock_after_its_block(cluster):
    program = """
$stdout.sync = true
Holdfast.new.hold('daemon', ttl: 3) { Process.daemon(true, true) }
puts Process.pid
sleep 60
"""
    with Program([*RUBY, program], cluster) as running:
        daemon = int(running.said())
        try:
            await_free(cluster, "daemon")
        finally:
            os.kill(daemon, signal.SIGKILL)


def test_seconds_given_as_a_string_are_refused_and_inspect_hides_the_key(cluster):
    program = """
[{ ttl: '30' }, { wait: '5' }].each do |options|
  Holdfast.new.hold('numbers', **options) { puts 'held' }
rescue ArgumentError => e
  puts e.message
end
p Holdfast.new
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == 'ttl must be a number of seconds, got "30"'
        assert running.said() == 'wait must be a number of seconds, got "5"'
        assert running.said() == f"#<Holdfast {cluster.http_url}>"


def test_exception_from_another_thread_at_any_place_leaves_no_thread_and_no_used_lock(cluster):
    program = """
$stdout.sync = true
Cancelled = Class.new(StandardError)
holdfast = Holdfast.new
(1..).each do |place|
  passed = 0
  # Ruby delivers such an exception when a method or block returns. Thread#raise respects handle_interrupt.
  trace = TracePoint.new(:return, :b_return, :c_return) do |point|
    Thread.current.raise(Cancelled) if point.path.end_with?('holdfast.rb') && (passed += 1) == place
  end
  trace.enable(target_thread: Thread.current) { holdfast.hold("place-#{place}", ttl: 300) { puts _1.name } }
  break
rescue Cancelled
  next
end
sleep 0.02 until Thread.list.one?
puts 'done'
"""
    with Program([*RUBY, program], cluster) as running:
        names = list(iter(running.said, "(the end)"))
    assert names.pop() == "done"
    assert len(names) > 10
    assert not [name for name in names if state(cluster, name)["held"]]


def test_loss_just_after_the_block_is_raised_once_and_as_a_standard_error(cluster):
    program = """
$stdout.sync = true
begin
  Holdfast.new.hold('ending') do |lock|
    TracePoint.new(:call) do |trace|
      trace.disable
      puts "held #{lock.token}"
      sleep 0.02 until Thread.pending_interrupt?
    end.enable(target: lock.method(:release))
  end
rescue StandardError => e
  puts "#{e.reason} #{Thread.pending_interrupt?}"
end
"""
    with Program([*RUBY, program], cluster) as running:
        running.token()
        break_lock(cluster, "ending")
        assert running.said() == "forced false"


def test_thread_releases_its_lock_when_the_program_exits(cluster):
    program = """
held = Queue.new
Thread.new { Holdfast.new.hold('exiting', ttl: 300) { |lock| held << lock.token; sleep } }
puts "held #{held.pop}"
"""
    with Program([*RUBY, program], cluster) as running:
        running.token()
        assert running.said() == "(the end)"
    await_free(cluster, "exiting")


@pytest.mark.parametrize("options", ["ttl: 5", "ttl: 5, max_step: 12"])
def test_step_that_keeps_the_gvl_stays_protected(cluster, options):
    program = f"""
require 'fiddle'
$stdout.sync = true
block = Fiddle::Function.new(Fiddle.dlopen(nil)['sleep'], [Fiddle::TYPE_INT], Fiddle::TYPE_INT, need_gvl: true)
Holdfast.new.hold('{options}', {options}) {{ |lock| puts "held #{{lock.token}}"; loop {{ block.call(600) }} }}
"""
    with Program([*RUBY, program], cluster) as running:
        token = running.token()
        time.sleep(11)
        assert [holder["token"] for holder in state(cluster, options)["holders"]] == [token]
        if "max_step" in options:
            await_free(cluster, options)


def test_block_keeps_its_lock_after_steps_that_keep_the_gvl_for_longer_than_the_ttl(cluster):
    program = """
require 'fiddle'
block = Fiddle::Function.new(Fiddle.dlopen(nil)['sleep'], [Fiddle::TYPE_INT], Fiddle::TYPE_INT, need_gvl: true)
Holdfast.new.hold('ruby-steps', ttl: 3) do |lock|
  block.call(4)
  p lock.held?
  block.call(4)
end
puts 'released'
"""
    with Program([*RUBY, program], cluster) as running:
        assert list(iter(running.said, "(the end)")) == ["true", "released"]


def steps_without_a_pause(name, step_s, count):
    return f"""
require 'fiddle'
$stdout.sync = true
block = Fiddle::Function.new(Fiddle.dlopen(nil)['usleep'], [Fiddle::TYPE_INT], Fiddle::TYPE_INT, need_gvl: true)
begin
  Holdfast.new.hold('{name}', ttl: 3) {{ |lock| puts "held #{{lock.token}}"; {count}.times {{ block.call({step_s}e6.to_i) }} }}
  puts 'released'
rescue Holdfast::Lost => e
  puts e.reason
end
"""  # noqa: E501


@needs("nginx")
def test_steps_that_keep_the_gvl_one_after_another_keep_the_lock_while_tls_streams_are_replaced(cluster, gateway):
    with ExitStack() as stack:
        commands = [[*RUBY, steps_without_a_pause(f"ruby-{s}", s, int(15 / s))] for s in (0.9, 1.4, 2.1, 2.6)]
        programs = [stack.enter_context(Program(each, cluster, gateway.url(), **gateway.trust())) for each in commands]
        assert all(running.token() for running in programs)
        assert [running.said() for running in programs] == ["released"] * 4


def test_loss_interrupts_steps_that_keep_the_gvl_one_after_another(cluster):
    with (
        HoldProxy(cluster.http_url) as proxy,
        Program([*RUBY, steps_without_a_pause("ruby-cut-off", 1, 600)], cluster, proxy.url) as running,
    ):
        running.token()
        proxy.close()
        assert running.said() == "silent"


@needs("nginx")
def test_default_hold_works_behind_a_proxy_that_buffers(cluster, tmp_path):
    (port,) = free_ports(1)
    buffering = "proxy_buffering on; proxy_ignore_headers X-Accel-Buffering;"
    server = f"server {{ listen 127.0.0.1:{port}; location / {{ {buffering} proxy_pass $target; }} }}"
    (tmp_path / "nginx.conf").write_text(MAIN.format(servers=server, router=cluster.http_url))
    program = "Holdfast.new.hold('ruby-buffered', ttl: 10) { |lock| p lock.held? }; puts 'released'"
    with Program(["nginx", "-e", "stderr", "-p", tmp_path, "-c", "nginx.conf"], cluster):
        wait_until(lambda: is_open(port), "nginx")
        with Program([*RUBY, program], cluster, f"http://127.0.0.1:{port}") as running:
            assert [running.said(), running.said()] == ["true", "released"]


def test_step_is_limited_to_ten_minutes_by_default(cluster):
    requests = []
    with HoldProxy(cluster.http_url) as proxy:
        proxy.should_cut = lambda _, data, *, is_request: is_request and requests.append(data)
        with Program([*RUBY, "Holdfast.new.hold('ruby-default') { nil }"], cluster, proxy.url) as running:
            assert running.process.wait(PATIENCE_S) == 0
    assert b"Accept: text/event-stream; heartbeat=1; max-step=600000; waited=0\r\n" in requests[0]


def test_holder_stays_with_its_router_when_it_replaces_a_stream(cluster):
    with HoldProxy(cluster.http_url) as first, HoldProxy(cluster.http_url) as second:
        program = "Holdfast.new.hold('ruby-staying', ttl: 4) { sleep 7 }"
        with Program([*RUBY, program], cluster, f"{first.url},{second.url}") as running:
            assert running.process.wait(PATIENCE_S) == 0
        assert first.resumed
        assert not second.connections


def missing_gem(name):
    found = subprocess.run(["ruby", f"-r{name}", "-e", ""], capture_output=True, check=False)
    return f"Ruby has no gem {name}" if found.returncode else ""


def ruby_webmock():
    return missing_gem("webmock")


@needs(ruby_webmock)
def test_webmock_can_allow_and_refuse_the_requests(cluster):
    program = """
$VERBOSE = nil
$stdout.sync = true
require 'webmock'
WebMock.enable!
WebMock.disable_net_connect!
begin
  Holdfast.new.hold('ruby-webmock', wait: 600) { puts 'held' }
rescue WebMock::NetConnectNotAllowedError
  puts 'refused'
end
WebMock.disable_net_connect!(allow_localhost: true)
Holdfast.new.hold('ruby-webmock') { |lock| p lock.held? }
Holdfast.new.hold('ruby-webmock', ttl: 3) { |lock| sleep 4; puts "held #{lock.token}"; sleep } rescue puts $!.reason
"""
    with Program([*RUBY, program], cluster) as running:
        assert [running.said(), running.said()] == ["refused", "true"]
        running.token()
        break_lock(cluster, "ruby-webmock")
        assert running.said() == "forced"


def ruby_bundler():
    return missing_gem("bundler")


@needs(ruby_bundler)
def test_bundler_loads_the_gem_by_its_name(tmp_path):
    (tmp_path / "Gemfile").write_text(f"gem 'holdfast-locks', path: '{CLIENTS}/ruby'\n")
    program = """
require 'bundler'
Bundler.require
p Holdfast, Gem.loaded_specs['holdfast-locks'].files.include?('holdfast-locks.rb')
"""
    assert subprocess.check_output(["ruby", "-e", program], cwd=tmp_path, text=True).endswith("Holdfast\ntrue\n")


def test_timeout_with_an_error_class_ends_the_wait(cluster):
    program = """
Holdfast.new.hold('timed') do
  Timeout.timeout(0.5, Timeout::Error) { Holdfast.new.hold('timed', wait: 600) { puts 'held' } }
rescue Timeout::Error
  puts 'timed out'
end
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "timed out"


def ruby_async():
    return missing_gem("async")


@needs(ruby_async)
def test_loss_under_a_fiber_scheduler_reaches_only_its_own_task_and_can_be_deferred(cluster):
    program = """
$VERBOSE = nil
$stdout.sync = true
require 'async'
Async do |task|
  Holdfast.new.hold('other task') do
    task.async do
      Holdfast.new.hold('task') do |lock|
        Thread.handle_interrupt(Holdfast::Lost => :never) do
          puts "held #{lock.token}"
          sleep 0.3 while lock.held?
          puts 'noticed'
        end
        sleep 600
      end
    rescue Holdfast::Lost => e
      puts e.reason
    end.wait
  end
  puts 'released'
end
"""
    with Program([*RUBY, program], cluster) as running:
        running.token()
        break_lock(cluster, "task")
        assert [running.said() for _ in range(4)] == ["noticed", "forced", "released", "(the end)"]


def test_shared_locks_and_permits_are_held_together_up_to_the_capacity(cluster):
    program = """
$stdout.sync = true
holdfast = Holdfast.new
holdfast.hold('ruby-shared', mode: :shared) do
  holdfast.hold('ruby-shared', mode: 'shared') do
    holdfast.hold('ruby-permits', mode: :permits, permits: 2, capacity: 3) do
      holdfast.hold('ruby-permits', mode: :permits, capacity: 3) do
        holdfast.hold('ruby-permits', mode: :permits, capacity: 3) { puts 'held' }
      rescue Holdfast::Problem => e
        puts e.code
        sleep
      end
    end
  end
end
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "lock-timeout"
        assert [holder["mode"] for holder in state(cluster, "ruby-shared")["holders"]] == ["shared", "shared"]
        assert sorted(holder["permits"] for holder in state(cluster, "ruby-permits")["holders"]) == [1, 2]


def test_get_reads_a_free_and_a_held_lock_with_awkward_strings(cluster):
    name, metadata = 'ruby/../b %2F?"é"', 'event: lost\n\n"\\ 🔒'
    program = """
name, metadata = JSON.parse(ARGV[0])
holdfast = Holdfast.new
puts JSON.generate(holdfast.get(name).values_at('held', 'holders'))
holdfast.hold(name, metadata:) do |lock|
  holder, = holdfast.get(name)['holders']
  puts JSON.generate([holder['token'] == lock.token, holder['metadata']], ascii_only: true)
end
"""
    with Program([*RUBY, program, json.dumps([name, metadata])], cluster) as running:
        assert json.loads(running.said()) == [False, []]
        assert json.loads(running.said()) == [True, metadata]


def test_invalid_fields_are_refused_at_once(cluster):
    program = """
[{ mode: :both }, { mode: :permits, permits: 0 }, { mode: :permits, permits: 4, capacity: 3 }, { capacity: 3 },
 { metadata: 'x' * 1025 }, { metadata: 7 }].each do |options|
  Holdfast.new.hold('ruby-invalid', wait: 600, **options) { puts 'held' }
rescue Holdfast::Problem => e
  puts e.status
end
Holdfast.new.get('') rescue puts $!.status
"""
    with Program([*RUBY, program], cluster) as running:
        assert list(iter(running.said, "(the end)")) == ["400"] * 7


def test_retry_gets_the_grant_of_the_first_attempt_with_its_fields(cluster):
    program = """
$stdout.sync = true
Holdfast.new.hold('ruby-retried', mode: :permits, permits: 2, capacity: 5, metadata: 'm') do |lock|
  puts "held #{lock.token}"
  sleep
end
"""
    with (
        HoldProxy(cluster.http_url, lose_first=True) as proxy,
        Program([*RUBY, program], cluster, proxy.url) as running,
    ):
        token = running.token()
        (holder,) = state(cluster, "ruby-retried")["holders"]
        assert (holder["token"], holder["permits"], holder["metadata"]) == (token, 2, "m")


def test_cleanup_of_a_cancelled_wait_releases_its_permits(cluster):
    program = """
begin
  Holdfast.new.hold('ruby-cancelled', ttl: 300, mode: :permits, permits: 2, capacity: 5, metadata: 'm') { sleep }
rescue SignalException
  sleep
end
"""
    with HoldProxy(cluster.http_url) as proxy:
        proxy.should_cut = lambda *_, is_request: setattr(proxy.connections[0], "passes_responses", False)
        with Program([*RUBY, program], cluster, proxy.url) as running:
            wait_until(lambda: state(cluster, "ruby-cancelled")["held"], "the grant", PATIENCE_S)
            running.process.send_signal(signal.SIGTERM)
            await_free(cluster, "ruby-cancelled")


def test_release_and_get_work_without_new_threads_also_for_the_timeout_of_net_http(cluster):
    program = """
$VERBOSE = nil
holdfast = Holdfast.new
holdfast.hold('ruby-threadless', ttl: 300, max_step: 1) do
  def Thread.new(*) = raise(ThreadError, "can't create Thread")
  Net::HTTP.prepend(Module.new { def start = open_timeout ? Thread.new : super })
end
p holdfast.get('ruby-threadless')['held']
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "false"


def test_unexpected_error_in_the_keeper_interrupts_the_block(cluster):
    program = """
Thread.singleton_class.prepend(Module.new { def new(*) = $failing ? raise(NoMemoryError) : super })
begin
  Holdfast.new.hold('ruby-failing', ttl: 3, max_step: 0) do
    $failing = true
    sleep 600
  ensure
    $failing = false
  end
rescue Holdfast::Lost => e
  puts e.reason
end
"""
    with Program([*RUBY, program], cluster) as running:
        assert running.said() == "disconnected"


def test_readme_example_prints_the_metadata_of_a_semaphore(cluster):
    example = blocks((CLIENTS / "ruby/README.md").read_text(), "ruby")[1]
    with Program([*RUBY, f"holdfast = Holdfast.new\n{example}"], cluster) as running:
        assert running.said() == "report 7"
        assert running.process.wait(PATIENCE_S) == 0  # Other examples need its permit.
