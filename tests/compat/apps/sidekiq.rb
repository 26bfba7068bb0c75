# Sidekiq, from Debian: this file is both its client and its worker. run.py describes the protocol.

require "json"
require "sidekiq"

JOBS = 2000

class Count
  include Sidekiq::Worker

  def perform(name, number) = Sidekiq.redis { |redis| redis.hincrby(name, number, 1) }
end

unless Sidekiq.server?
  $stdout.sync = true
  Redis.sadd_returns_boolean = false if Redis.respond_to?(:sadd_returns_boolean=)
  worker = spawn("sidekiq", "--require", __FILE__, "--concurrency", "4", out: :err)
  at_exit { Process.kill("KILL", worker) }

  results = lambda do |name|
    JOBS.times { |number| Count.perform_async(name, number) }
    deadline = Time.now + 180
    sleep(0.2) while Sidekiq.redis { |redis| redis.hlen(name) } < JOBS && Time.now < deadline
    Sidekiq.redis { |redis| redis.hvals(name) }.tally
  end
  $stdin.each_line(chomp: true) do |name|
    puts JSON.generate("each of #{JOBS} jobs runs once" => (results.call(name) rescue { error: $!.inspect }))
  end
end
