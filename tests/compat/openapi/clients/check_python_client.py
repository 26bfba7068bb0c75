"""Uses the client of openapi-python-client."""

import sys

from shoal import Client
from shoal.api.cluster import nodes, stats
from shoal.api.keys import batch, cache_delete, cache_get, cache_put, cache_read_modify_write
from shoal.models import BatchBody, Miss, Operation, Put, ReadModifyWrite, ReadModifyWriteOp

client, key = Client(sys.argv[1], raise_on_unexpected_status=True, httpx_args={"trust_env": False}), "client/a b"

cache_put.sync(key, client=client, body=Put("1", ttl=60), if_none_match="*")
read = cache_get.sync_detailed(key, client=client)
assert read.parsed.value == "1"

swap = lambda: cache_put.sync_detailed(key, client=client, body=Put("2"), if_match=read.headers["etag"]).status_code
assert [swap(), swap()] == [200, 412]
assert cache_read_modify_write.sync(key, client=client, body=ReadModifyWrite(ReadModifyWriteOp.INCREMENT)).value == "3"

operations = [Operation("put", "client/b", value="b"), Operation("get", "client/b"), Operation("get", "none"), Operation("put", "none")]
results = batch.sync(client=client, body=BatchBody(operations)).results
assert (results[1].value, results[2].status, results[3].error) == ("b", 404, "invalid_request")

assert cache_delete.sync(key, client=client).found
assert isinstance(cache_get.sync(key, client=client), Miss)

assert stats.sync(client=client).cluster_stats.total_nodes == nodes.sync(client=client).count == 3
print("openapi-python-client: ok")
