require "redis"

mode, *ports = ARGV
addresses = ports.map { |port| { host: "127.0.0.1", port: port.to_i } }
where = { "plain" => addresses[0], "sentinel" => { url: "redis://mymaster", sentinels: addresses }, "cluster" => { cluster: addresses } }
client = Redis.new(timeout: 3, reconnect_attempts: 0, **where[mode])
$stdout.sync = true
$stdin.each_line do |line|
  puts client.incr(line.strip)
rescue Redis::BaseError => error
  puts "error #{error.inspect}"
end
