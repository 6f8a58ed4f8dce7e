# frozen_string_literal: true

require_relative '../../../clientsdk/languages/ruby/holdfast'

$stdout.sync = true
holdfast = Holdfast.new
ttl, *names, last = ARGV
names.each do |name|
  holdfast.hold(name, ttl: ttl.to_i, wait: 600) do |lock|
    puts "held #{lock.token}"
    sleep
  rescue Holdfast::Lost
    next
  end
rescue Holdfast::Lost
  puts 'lost'
end
holdfast.hold(last, ttl: ttl.to_i, wait: 600) { |lock| puts "held #{lock.token}" }
puts 'released'
