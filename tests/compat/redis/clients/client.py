import sys

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

mode, addresses = sys.argv[1], [("127.0.0.1", int(port)) for port in sys.argv[2:]]
options = {"socket_timeout": 3, "retry": Retry(NoBackoff(), 0)}
client = {
    "plain": lambda: redis.Redis(*addresses[0], **options),
    "sentinel": lambda: redis.Sentinel(addresses, sentinel_kwargs=options, **options).master_for("mymaster"),
    "cluster": lambda: redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*one) for one in addresses], **options),
}[mode]()
for line in sys.stdin:
    try:
        print(client.incr(line.strip()), flush=True)
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        print("error", repr(error), flush=True)
