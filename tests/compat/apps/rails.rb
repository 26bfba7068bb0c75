# Rails' cache store and Action Cable's adapter, from Debian. run.py describes the protocol.

require "json"
require "active_support/all"
require "action_cable"

$stdout.sync = true
URL = "redis://127.0.0.1:6379/1"
cache = ActiveSupport::Cache.lookup_store(:redis_cache_store, url: URL, read_timeout: 5, compress: false)
config = ActionCable::Server::Configuration.new
config.cable = { adapter: "redis", url: URL }.with_indifferent_access
cable, heard = ActionCable::Server::Base.new(config: config).pubsub, Queue.new
cable.subscribe("room", ->(message) { heard << message }, -> { heard << :subscribed })
heard.pop

checks = {
  "broadcast is heard" => ->(name) { cable.broadcast("room", name) && heard.pop == name },
  "longest key is cached" => ->(name) { cache.write(name * 100, "text") && cache.read(name * 100) },
  "value is stale after a huge write" => lambda do |name|
    ["old", "v" * 9_000_000].each { |value| cache.write(name, value) }
    cache.read(name) == "old"
  end,
}
$stdin.each_line(chomp: true) do |name|
  puts JSON.generate(checks.transform_values { |check| check.call(name) rescue { error: $!.inspect } })
end
