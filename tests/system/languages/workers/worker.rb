# frozen_string_literal: true

require_relative 'holdfast'

$stdout.sync = true
name, ttl, step, finish = ARGV
limit = ENV['LIMIT_STEPS'] ? { max_step: 0 } : {}
Holdfast.new.hold(name, ttl: ttl.to_i, wait: 600, **limit) do |lock|
  puts "held #{lock.token}"
  sleep step.to_f until File.exist?(finish)
rescue Holdfast::Lost
  puts 'lost'
  raise
end
puts 'released'
