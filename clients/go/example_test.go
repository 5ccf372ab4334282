package prefixd_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"time"

	prefixd "prefixd.invalid/client"
	"prefixd.invalid/client/gatewaypb"
	"prefixd.invalid/client/inferencecache"
)

func Example() {
	ctx := context.Background()
	client, err := prefixd.New(prefixd.Config{Servers: strings.Split(os.Getenv("PREFIXD_SERVER"), ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	// A producer reports that an engine has four blocks of 16 tokens in its cache.
	prompt := make([]uint32, 64)
	replica := &inferencecache.RegisteredReplica{ReplicaId: "engine-1", HashScheme: "vllm", BlockTokens: 16}
	reporter := client.ReportEngine("default", "llama", replica)
	defer reporter.Close()
	reporter.AddTokens(prompt, prefixd.PromptOptions{})
	if err := reporter.Flush(ctx); err != nil {
		log.Fatal(err)
	}

	// A gateway asks which engine has the beginning of a prompt.
	response, err := client.LookupRoute(ctx, &inferencecache.LookupRouteRequest{
		TenantId:   "default",
		ModelId:    "llama",
		HashScheme: "vllm",
		TokenIds:   append(prompt, 1, 2, 3),
	})
	if err != nil {
		log.Fatal(err)
	}
	for _, replica := range response.ReplicaScores {
		fmt.Println(replica.ReplicaId, "has", replica.MatchedTokens, "tokens")
	}
	// Output: engine-1 has 64 tokens
}

func ExampleTransport() {
	client, err := prefixd.New(prefixd.Config{Servers: strings.Split(os.Getenv("PREFIXD_SERVER"), ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	engine := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer engine.Close()
	replica := &inferencecache.RegisteredReplica{ReplicaId: "engine-8", HashScheme: "vllm", BlockTokens: 16, Address: engine.URL}
	reporter := client.ReportEngine("default", "phi", replica)
	defer reporter.Close()
	if err := reporter.Flush(context.Background()); err != nil {
		log.Fatal(err)
	}
	body := `{"model": "phi", "messages": [{"role": "user", "content": "Hello"}]}`

	engines := &http.Client{Transport: &prefixd.Transport{Client: client}}
	response, err := engines.Post("http://prefixd/v1/chat/completions", "application/json", strings.NewReader(body))
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	fmt.Println(response.Status, "from", prefixd.ChoiceOf(response).Engine.GetReplicaId())
	// Output: 200 OK from engine-8
}

func ExampleClient_Choose() {
	ctx := context.Background()
	client, err := prefixd.New(prefixd.Config{Servers: strings.Split(os.Getenv("PREFIXD_SERVER"), ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	replica := &inferencecache.RegisteredReplica{ReplicaId: "engine-7", HashScheme: "vllm", BlockTokens: 16}
	reporter := client.ReportEngine("default", "gemma", replica)
	defer reporter.Close()
	reporter.AddTokens(make([]uint32, 64), prefixd.PromptOptions{})
	if err := reporter.Flush(ctx); err != nil {
		log.Fatal(err)
	}
	send := func(engine *gatewaypb.Engine, body []byte) int {
		fmt.Println("send the request to", engine.ReplicaId)
		return http.StatusOK
	}
	body := []byte(`{"model": "gemma", "messages": [{"role": "user", "content": "Hello"}]}`)

	request := client.Choose(ctx, &gatewaypb.ChooseRequest{TenantId: "default", Path: "/v1/chat/completions", Body: body})
	defer request.Close()
	for request.Engine != nil {
		// send is your HTTP call to Engine.Url, with Engine.Headers. It returns the status, or 0 without a response.
		status := send(request.Engine, body)
		if status == http.StatusOK {
			request.FirstToken() // when the first token of a stream arrives
			request.Complete()   // when the response ends
			return
		}
		request.Retry(ctx, status)
	}
	fmt.Println("no engine:", request.Reason)
	// Output: send the request to engine-7
}

func ExampleEngineChooser() {
	chooser := prefixd.NewEngineChooser("engine-0", "engine-1")
	prompt := make([]uint32, 64)
	response := &inferencecache.LookupRouteResponse{
		ReasonCode:    "PREFIX_MATCH",
		ReplicaScores: []*inferencecache.ReplicaScore{{ReplicaId: "engine-1", MatchedTokens: 64}},
	}
	request, err := chooser.Choose(prompt, response)
	if err != nil {
		log.Fatal(err)
	}
	defer request.Finish()
	fmt.Println("send the request to", request.Engine)
	// At the first token, or at once if the response is not streamed:
	request.FirstToken()
	// Output: send the request to engine-1
}

func ExampleReporter() {
	ctx := context.Background()
	client, err := prefixd.New(prefixd.Config{Servers: strings.Split(os.Getenv("PREFIXD_SERVER"), ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	replica := &inferencecache.RegisteredReplica{ReplicaId: "engine-1", HashScheme: "vllm", BlockTokens: 16}
	reporter := client.ReportEngine("default", "qwen", replica)
	defer reporter.Close()
	prompt := make([]uint32, 64)

	// The engine has cached a prompt of four blocks, and evicts the last one.
	hashes := reporter.AddTokens(prompt, prefixd.PromptOptions{})
	reporter.Remove(hashes[3:], "")
	// Optional: wait until the cluster has committed the changes.
	if err := reporter.Flush(ctx); err != nil {
		log.Fatal(err)
	}

	state, err := client.GetCacheState(ctx, &inferencecache.GetCacheStateRequest{TenantId: "default", ModelId: "qwen"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(state.Summary.TotalPrefixes, "blocks are cached")
	// Output: 3 blocks are cached
}

func ExampleUnavailableError() {
	client, err := prefixd.New(prefixd.Config{Servers: []string{"127.0.0.1:1", "127.0.0.1:2"}, ReadTimeout: 100 * time.Millisecond})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	_, err = client.LookupRoute(context.Background(), &inferencecache.LookupRouteRequest{TenantId: "default", ModelId: "llama"})
	var unavailable *prefixd.UnavailableError
	var refused *prefixd.RefusedError
	switch {
	case errors.As(err, &unavailable):
		fmt.Println("no node answers: route without a recommendation")
	case errors.As(err, &refused):
		fmt.Println("the request is wrong:", refused)
	}
	// Output: no node answers: route without a recommendation
}

func ExampleClient_StreamCacheEvents() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	client, err := prefixd.New(prefixd.Config{Servers: strings.Split(os.Getenv("PREFIXD_SERVER"), ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	events, err := client.StreamCacheEvents(ctx, &inferencecache.StreamEventsRequest{TenantId: "default", ModelId: "mistral"})
	if err != nil {
		log.Fatal(err)
	}

	_, err = client.ReportCacheState(ctx, []*inferencecache.CacheStateUpdate{{
		TenantId:   "default",
		ModelId:    "mistral",
		ReplicaId:  "engine-1",
		HashScheme: "vllm",
		Prefixes:   []*inferencecache.PrefixEntry{prefixd.Prefix(make([]uint32, 16), 16)},
	}})
	if err != nil {
		log.Fatal(err)
	}
	event, err := events.Recv()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(event.Type, event.ReplicaId)
	// Output: PREFIX_ADDED engine-1
}
