# frozen_string_literal: true

require_relative '../../../../clientsdk/languages/ruby/holdfast'

$stdout.sync = true
name, ttl, wait, finish = ARGV
limit = ARGV.include?('--max-step') ? { max_step: ttl.to_f / 10 } : {}

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

def report(*words) = $stdout.write("#{words.join(' ')}\n")

def work(lock, finish)
  report 'granted', now, lock.token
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
  Holdfast.new.hold(name, ttl: ttl.to_i, wait: wait.to_i, **limit) { |lock| work(lock, finish) }
  report 'ended', now, 'ok'
rescue Holdfast::Lost
  report 'ended', now, 'lost'
rescue Holdfast::Problem => e
  report 'ended', now, e.code == 'lock-timeout' ? 'timeout' : "error #{e.message}"
rescue Interrupt
  report 'ended', now, 'cancelled'
end
$stdin.read
