// Uses the Go client of OpenAPI Generator.
package main

import (
	"check/shoal"
	"context"
	"fmt"
	"net/http"
	"os"
)

func must[T any](result T, response *http.Response, err error) (T, *http.Response) {
	if err != nil {
		panic(err)
	}
	return result, response
}

func expect(actual, expected any) {
	if actual != expected {
		panic(fmt.Sprintf("got %v, expected %v", actual, expected))
	}
}

func main() {
	config := shoal.NewConfiguration()
	config.Servers = shoal.ServerConfigurations{{URL: os.Args[1]}}
	client, ctx, key := shoal.NewAPIClient(config), context.Background(), "go/a b"
	keys := client.KeysAPI

	must(keys.CachePut(ctx, key).Put(*shoal.NewPut("1")).Ttl(60).IfNoneMatch("*").Execute())
	hit, response := must(keys.CacheGet(ctx, key).Execute())
	expect(hit.Value, "1")

	swap := keys.CachePut(ctx, key).Put(*shoal.NewPut("2")).IfMatch(response.Header.Get("ETag"))
	must(swap.Execute())
	_, response, _ = swap.Execute()
	expect(response.StatusCode, 412)
	counter, _ := must(keys.CacheReadModifyWrite(ctx, key).ReadModifyWrite(*shoal.NewReadModifyWrite("increment")).Execute())
	expect(counter.Value, "3")

	put := shoal.NewOperation("put", "go/b")
	put.SetValue("b")
	operations := []shoal.Operation{*put, *shoal.NewOperation("get", "go/b"), *shoal.NewOperation("get", "none"), *shoal.NewOperation("put", "none")}
	batch, _ := must(keys.Batch(ctx).BatchRequest(*shoal.NewBatchRequest(operations)).Execute())
	expect(fmt.Sprint(batch.Results[1].Value, " ", batch.Results[2].Status, " ", batch.Results[3].GetError()), "b 404 invalid_request")

	page, _ := must(keys.Keys(ctx).Prefix("go/").Limit(1).Execute())
	must(keys.Keys(ctx).Prefix("go/").Cursor(page.GetCursor()).Execute())
	deleted, _ := must(keys.CacheDelete(ctx, key).Execute())
	expect(deleted.Found, true)
	_, response, _ = keys.CacheGet(ctx, key).Execute()
	expect(response.StatusCode, 404)

	must(client.ProbesAPI.Health(ctx).Execute())
	must(client.ProbesAPI.Readyz(ctx).Execute())
	must(client.ClusterAPI.Stats(ctx).Execute())
	must(client.ClusterAPI.AdminMetrics(ctx).Execute())
	nodes, _ := must(client.ClusterAPI.Nodes(ctx).Execute())
	expect(len(nodes.Nodes), 3)
	fmt.Println("OpenAPI Generator, Go: ok")
}
