# frozen_string_literal: true

require_relative '../../../../clientsdk/languages/ruby/holdfast'

$stdout.sync = true
name, ttl, wait, finish = ARGV
limit = ARGV.include?('--max-step') ? { max_step: ttl.to_f / 10 } : {}

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

def report(*words) = $stdout.write("#{words.join(' ')}\n")

if ARGV.include?('long_call')
  require 'fiddle'
  SLEEP_IN_C = Fiddle::Function.new(Fiddle.dlopen(nil)['sleep'], [Fiddle::TYPE_INT], Fiddle::TYPE_INT, need_gvl: true)
end

def work(lock, ttl, finish)
  report 'granted', now, lock.token
  if ARGV.include?('long_call')
    SLEEP_IN_C.call(2 * ttl)
    report 'returned', now
  end
  until File.exist?(finish)
    at = now
    report 'relies', at if lock.held?
    sleep 0.05
  end
rescue Holdfast::Lost => e
  report 'lost', now, 'exception', e.reason
  raise
ensure
  sleep 0.3
  report 'stopped', now
end

begin
  Holdfast.new.hold(name, ttl: ttl.to_i, wait: wait.to_i, **limit) { |lock| work(lock, ttl.to_i, finish) }
  report 'ended', now, 'ok'
rescue Holdfast::Lost
  report 'ended', now, 'lost'
rescue Holdfast::Problem => e
  report 'ended', now, e.code == 'lock-timeout' ? 'timeout' : "error #{e.message}"
rescue Interrupt
  report 'ended', now, 'cancelled'
end
$stdin.read
