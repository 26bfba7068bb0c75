# Sidekiq, from Debian: this file is both its client and its worker. run.py describes the protocol.

require "json"
require "sidekiq"

class Double
  include Sidekiq::Worker

  def perform(name, number) = Sidekiq.redis { |redis| redis.rpush(name, number * 2) }
end

unless Sidekiq.server?
  $stdout.sync = true
  Redis.sadd_returns_boolean = false if Redis.respond_to?(:sadd_returns_boolean=)
  worker = spawn("sidekiq", "--require", __FILE__, "--concurrency", "4", out: :err)
  at_exit { Process.kill("KILL", worker) }

  results = lambda do |name|
    10.times { |number| Double.perform_async(name, number) }
    Sidekiq.redis { |redis| Array.new(10) { Integer(redis.blpop(name, timeout: 20)&.last) }.sort + redis.lrange(name, 0, -1) }
  end
  $stdin.each_line(chomp: true) do |name|
    puts JSON.generate("each of 10 jobs runs once" => (results.call(name) rescue { error: $!.inspect }))
  end
end
