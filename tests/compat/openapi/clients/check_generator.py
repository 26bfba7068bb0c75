"""Uses the Python client of OpenAPI Generator."""

import sys

import shoal


def status_of(call):
    try:
        call()
    except shoal.ApiException as error:
        return error.status
    return 200


client = shoal.ApiClient(shoal.Configuration(host=sys.argv[1]))
keys, key = shoal.KeysApi(client), "generator/a b"

keys.cache_put(key, put=shoal.Put(value="1", ttl=60), if_none_match="*")
read = keys.cache_get_with_http_info(key)
assert read.data.value == "1"

swap = lambda: keys.cache_put(key, put=shoal.Put(value="2"), if_match=read.headers["etag"])
assert [status_of(swap), status_of(swap)] == [200, 412]
assert keys.cache_read_modify_write(key, shoal.ReadModifyWrite(op="increment")).value == "3"

operations = [("put", "generator/b", "b"), ("get", "generator/b", None), ("get", "none", None), ("put", "none", None)]
results = keys.batch(shoal.BatchRequest(operations=[shoal.Operation(op=op, key=key, value=value) for op, key, value in operations])).results
assert (results[1].value, results[2].status, results[3].error) == ("b", 404, "invalid_request")

assert len(keys.keys(prefix="generator/").keys) == 2
assert keys.cache_delete(key).found
assert status_of(lambda: keys.cache_get(key)) == 404

assert shoal.ProbesApi(client).health().status == "healthy"
assert shoal.ClusterApi(client).stats().cluster_stats.total_nodes == len(shoal.ClusterApi(client).nodes().nodes) == 3
print("OpenAPI Generator, Python: ok")
