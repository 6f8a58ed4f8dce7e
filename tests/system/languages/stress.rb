# frozen_string_literal: true

# The Ruby program of stress.py.

require_relative '../../../clientsdk/languages/ruby/holdfast'

HOLDFAST = Holdfast.new
Cancelled = Class.new(StandardError)

# Each call has a new thread, so that a late exception reaches no other call.
class Call
  def initialize(line)
    @index, @name, *times, @event, delay = line.split
    @ttl, @wait, @work, @delay = [*times, delay].map(&:to_f)
    @token = @entered = @relied = @left = 0
  end

  def run
    started = Holdfast.now
    outcome = Thread.handle_interrupt(Cancelled => :never) { Thread.new { hold }.value }
    $stdout.write("#{[@index, @token, started, @entered, @relied, @left, Holdfast.now, outcome].join(' ')}\n")
  end

  private

  def hold
    cancel_later if @event == 'cancel'
    Thread.handle_interrupt(Cancelled => :immediate) { HOLDFAST.hold(@name, ttl: @ttl, wait: @wait) { work(_1) } }
    'ok'
  rescue Holdfast::Lost::Error
    'lost'
  rescue Cancelled
    'cancelled'
  rescue Exception => e # rubocop:disable Lint/RescueException
    e.is_a?(Holdfast::Problem) && e.code == 'lock-timeout' ? 'timeout' : e.inspect
  end

  def work(lock)
    @entered = @left = Holdfast.now
    @token = lock.token
    Thread.new { sleep 0.001 while lock.held? } if @event == 'share'
    while lock.held?
      @relied = @left
      break if @left >= @entered + @work

      sleep 0.002
      @left = Holdfast.now
    end
    cancel_later if @event == 'cancel-release'
  end

  def cancel_later
    Thread.new(Thread.current) do |thread|
      sleep @delay
      thread.raise(Cancelled)
    end
  end
end

$stdout.sync = true
calls = Queue.new($stdin.each_line.take_while { _1 != "\n" }).close
# Ruby rarely preempts a thread, so threads pause at some of the places where it could.
pauses = Random.new(0)
TracePoint.trace(:return, :b_return) { sleep 0.003 if _1.path.end_with?('holdfast.rb') && pauses.rand < 0.03 }
12.times do
  Thread.new do
    while (line = calls.pop)
      Call.new(line).run
    end
  end
end
sleep 0.05 until Thread.list.one?
puts 'done'
$stdin.read
