# frozen_string_literal: true

require_relative '../../../clientsdk/languages/ruby/holdfast'

$stdout.sync = true
limit = ARGV.include?('may-block') ? {} : { max_step: 0 }
$stdin.each_line do |line|
  threads, count, name = line.split
  Array.new(threads.to_i) do |thread|
    Thread.new do
      count.to_i.times do
        Holdfast.new.hold("#{name}/#{thread}", ttl: 120, wait: 240, **limit) { nil }
      rescue Holdfast::Lost => e
        puts e.reason
      end
    end
  end.each(&:join)
  puts 'done'
end
