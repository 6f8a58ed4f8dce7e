# frozen_string_literal: true

require_relative 'holdfast'

$stdout.sync = true
name, ttl, step, finish = ARGV
limit = ENV['LIMIT_STEPS'] ? { max_step: 0 } : {}
work = -> { sleep step.to_f }
if ENV['BLOCK'] == '1'
  require 'fiddle'
  sleep_in_c = Fiddle::Function.new(Fiddle.dlopen(nil)['sleep'], [Fiddle::TYPE_INT], Fiddle::TYPE_INT, need_gvl: true)
  work = -> { sleep_in_c.call(step.to_f.ceil) }
end
Holdfast.new.hold(name, ttl: ttl.to_i, wait: 600, **limit) do |lock|
  puts "held #{lock.token}"
  work.call until File.exist?(finish)
rescue Holdfast::Lost
  puts 'lost'
  raise
end
puts 'released'
