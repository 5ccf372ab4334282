// Benchmark prints the client's CPU time and a floor for each of its interfaces, in microseconds. The floor hashes the
// prompt, and makes an empty call if the interface makes a call. benches/interfaces runs it.
//
// Usage: benchmark SERVER TOKENS ENGINES IN_FLIGHT
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"syscall"
	"time"

	prefixd "prefixd.invalid/client"
	"prefixd.invalid/client/gatewaypb"
	"prefixd.invalid/client/inferencecache"
)

const rounds = 50

func main() {
	ctx := context.Background()
	tokens, engines, inFlight := must(strconv.Atoi(os.Args[2])), must(strconv.Atoi(os.Args[3])), must(strconv.Atoi(os.Args[4]))
	client := must(prefixd.New(prefixd.Config{Servers: os.Args[1:2], ReadTimeout: time.Minute}))
	defer client.Close()
	prompt := make([]uint32, tokens)
	for position := range prompt {
		prompt[position] = uint32(position * 7919 % 50_000)
	}
	var names []string
	for number := range engines {
		names = append(names, fmt.Sprintf("engine-%05d", number))
	}
	lookup := &inferencecache.LookupRouteRequest{TenantId: "default", ModelId: "m", HashScheme: "vllm", TokenIds: prompt}
	route := must(client.LookupRoute(ctx, lookup))
	if len(route.ReplicaScores) != engines {
		log.Fatalf("the lookup has found %d engines: %s", len(route.ReplicaScores), route.ReasonCode)
	}

	chooser := prefixd.NewEngineChooser(names...)
	var running []*prefixd.InFlightRequest
	chooseLocally := func() {
		prompt[tokens/2]++
		running = append(running, must(chooser.Choose(prompt, route)))
		running[len(running)-1].FirstToken()
		if len(running) > inFlight {
			running[0].Finish()
			running = running[1:]
		}
	}
	choose := func() {
		request := client.Choose(ctx, &gatewaypb.ChooseRequest{TenantId: "default", Model: "m", TokenIds: prompt})
		request.FirstToken()
		request.Complete()
	}
	reporter := client.ReportEngine("default", "reported", &inferencecache.RegisteredReplica{ReplicaId: "go", HashScheme: "vllm", BlockTokens: 16})
	defer reporter.Close()
	history := slices.Clone(prompt)
	reportTurn := func() {
		history = append(history, prompt[:256]...)
		reporter.AddTokens(history, prefixd.PromptOptions{})
		must(0, reporter.Flush(ctx))
	}

	for range inFlight {
		chooseLocally()
	}
	reportTurn()
	empty := &inferencecache.GetCacheStateRequest{TenantId: "default", ModelId: "unknown"}
	reading := meanMicroseconds(func() { prefixd.BlockHashes(prompt, 64) })
	calling := reading + meanMicroseconds(func() { must(client.GetCacheState(ctx, empty)) })
	fmt.Println("EngineChooser", meanMicroseconds(chooseLocally), reading)
	fmt.Println("lookup", meanMicroseconds(func() { must(client.LookupRoute(ctx, lookup)) }), calling)
	fmt.Println("choose", meanMicroseconds(choose), calling)
	fmt.Println("reporter", meanMicroseconds(reportTurn), calling)
}

// meanMicroseconds returns the mean CPU time of the process for some work.
func meanMicroseconds(work func()) float64 {
	started := cpuTime()
	for range rounds {
		work()
	}
	return (cpuTime() - started).Seconds() * 1e6 / rounds
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
