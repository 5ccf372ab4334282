// Benchmark prints the client's CPU time for the lookup and the choice of one request. It needs a node at 127.0.0.1:9090.
package main

import (
	"context"
	"fmt"
	"log"
	"syscall"
	"time"

	prefixd "prefixd.invalid/client"
	"prefixd.invalid/client/inferencecache"
)

const requests = 500

func main() {
	client, err := prefixd.New(prefixd.Config{Servers: []string{"127.0.0.1:9090"}})
	check(err)
	defer client.Close()
	for _, tokens := range []int{1024, 32_768, 131_072} {
		measure(client, tokens)
	}
}

// measure routes a prompt among 8 engines, whose 16 requests in flight share its first half.
func measure(client *prefixd.Client, tokens int) {
	prompt := make([]uint32, tokens)
	for position := range prompt {
		prompt[position] = uint32(position * 7919 % 50_000)
	}
	lookup := &inferencecache.LookupRouteRequest{TenantId: "default", ModelId: "llama", HashScheme: "vllm", TokenIds: prompt}
	chooser := prefixd.NewEngineChooser("a", "b", "c", "d", "e", "f", "g", "h")
	for range 16 {
		request, err := chooser.Choose(prompt[:tokens/2], nil)
		check(err)
		request.FirstToken()
	}

	started := cpuTime()
	for range requests {
		response, err := client.LookupRoute(context.Background(), lookup)
		check(err)
		request, err := chooser.Choose(prompt, response)
		check(err)
		request.FirstToken()
		request.Finish()
	}
	fmt.Printf("%d tokens: %.2f ms\n", tokens, (cpuTime()-started).Seconds()/requests*1000)
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
