package main

import (
	"bufio"
	"fmt"
	"os"

	"gopkg.in/redis.v5"
)

func main() {
	var addresses []string
	for _, port := range os.Args[2:] {
		addresses = append(addresses, "127.0.0.1:"+port)
	}
	client := redis.NewClient(&redis.Options{Addr: addresses[0]})
	if os.Args[1] == "sentinel" {
		client = redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "mymaster", SentinelAddrs: addresses})
	}
	for keys := bufio.NewScanner(os.Stdin); keys.Scan(); {
		if sum, err := client.Incr(keys.Text()).Result(); err == nil {
			fmt.Println(sum)
		} else {
			fmt.Println("error", err)
		}
	}
}
