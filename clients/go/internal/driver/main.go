// Driver runs the calls that tests/clients writes to its standard input, one JSON object in each line, and writes the answers.
package main

import (
	"bufio"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"time"

	prefixd "prefixd.invalid/client"
	"prefixd.invalid/client/gatewaypb"
	"prefixd.invalid/client/inferencecache"
)

type settings struct {
	Servers     []string `json:"servers"`
	Tenant      string   `json:"tenant"`
	Model       string   `json:"model"`
	HashScheme  string   `json:"hash_scheme"`
	BlockTokens int      `json:"block_tokens"`
	// LookupTimeoutMs is 0 for the default.
	LookupTimeoutMs int `json:"lookup_timeout_ms"`
}

type operation struct {
	Op        string   `json:"op"`
	Tokens    []uint32 `json:"tokens"`
	Replica   string   `json:"replica"`
	Count     int      `json:"count"`
	Listing   bool     `json:"listing"`
	HasParent bool     `json:"has_parent"`
	Path      string   `json:"path"`
	Body      string   `json:"body"`
	Engines   []string `json:"engines"`
	Exclude   []string `json:"exclude"`
	Status    int      `json:"status"`
	MaxWaitMs *uint32  `json:"max_wait_ms"`
}

type answer map[string]any

type driver struct {
	settings
	// waitReasons has the reasons of all updates about waits.
	waitReasons []string
	client      *prefixd.Client
	reporters   map[string]*prefixd.Reporter
	events      *prefixd.Stream[inferencecache.CacheEvent]
	// requests are open. Operations apply to the last one.
	requests []*prefixd.ChosenRequest
	// interrupt cancels the choice that runs in the background, and waits for its end.
	interrupt func()
}

func main() {
	lines := json.NewDecoder(bufio.NewReader(os.Stdin))
	answers := json.NewEncoder(os.Stdout)
	driver := driver{reporters: map[string]*prefixd.Reporter{}}
	if err := lines.Decode(&driver.settings); err != nil {
		log.Fatal(err)
	}
	client, err := prefixd.New(prefixd.Config{Servers: driver.Servers, LookupTimeout: time.Duration(driver.LookupTimeoutMs) * time.Millisecond})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	driver.client = client
	for result := (answer{"ok": true}); ; {
		if err := answers.Encode(result); err != nil {
			log.Fatal(err)
		}
		var operation operation
		if lines.Decode(&operation) != nil {
			return
		}
		if result, err = driver.run(context.Background(), operation); err != nil {
			result = answer{"error": err.Error()}
		}
	}
}

func (d *driver) run(ctx context.Context, operation operation) (answer, error) {
	switch operation.Op {
	case "hashes":
		hashes := []string{}
		for _, hash := range prefixd.BlockHashes(operation.Tokens, d.BlockTokens) {
			hashes = append(hashes, hex.EncodeToString(hash))
		}
		return answer{"hashes": hashes}, nil
	case "report":
		d.reporter(operation.Replica).AddTokens(operation.Tokens, prefixd.PromptOptions{})
		return d.flush(ctx, operation.Replica)
	case "extend":
		return d.extend(ctx, operation)
	case "evict":
		d.reporter(operation.Replica).Remove(prefixd.BlockHashes(operation.Tokens, d.BlockTokens), "")
		return d.flush(ctx, operation.Replica)
	case "clear":
		d.reporter(operation.Replica).Clear()
		return d.flush(ctx, operation.Replica)
	case "close":
		d.reporter(operation.Replica).Close()
		delete(d.reporters, operation.Replica)
		return answer{"ok": true}, nil
	case "publish":
		_, err := d.client.PublishEvent(ctx, &inferencecache.CacheEvent{
			Type:      inferencecache.CacheEvent_ALL_CLEARED,
			TenantId:  d.Tenant,
			ModelId:   d.Model,
			ReplicaId: operation.Replica,
		})
		return answer{"ok": true}, err
	case "lookup":
		return d.lookup(ctx, operation.Tokens)
	case "state":
		return d.state(ctx)
	case "start_events":
		return answer{"ok": true}, d.startEvents(ctx, operation.Listing)
	case "events":
		return d.receiveEvents(ctx, operation.Count)
	case "choose":
		request := d.choose(ctx, operation)
		d.requests = append(d.requests, request)
		return describe(request), nil
	case "start_choose":
		ctx, cancel := context.WithCancel(ctx)
		chosen := make(chan *prefixd.ChosenRequest)
		go func() { chosen <- d.choose(ctx, operation) }()
		d.interrupt = func() {
			cancel()
			(<-chosen).Close()
		}
		return answer{"ok": true}, nil
	case "wait":
		return answer{"waited_ms": d.requests[len(d.requests)-1].Wait.Time.Milliseconds(), "reasons": d.waitReasons}, nil
	case "interrupt":
		d.interrupt()
		return answer{"ok": true}, nil
	case "first_token", "retry", "fail", "complete", "cancel":
		return d.advance(ctx, operation), nil
	}
	return nil, fmt.Errorf("unknown operation %q", operation.Op)
}

func (d *driver) choose(ctx context.Context, operation operation) *prefixd.ChosenRequest {
	return d.client.ChooseWithUpdates(ctx, &gatewaypb.ChooseRequest{
		TenantId:        d.Tenant,
		Path:            operation.Path,
		Body:            []byte(operation.Body),
		AllowedEngines:  operation.Engines,
		ExcludedEngines: operation.Exclude,
		MaxWaitMs:       operation.MaxWaitMs,
	}, func(wait prefixd.Wait) { d.waitReasons = append(d.waitReasons, wait.Reason) })
}

// advance reports the progress of the last open request.
func (d *driver) advance(ctx context.Context, operation operation) answer {
	last := len(d.requests) - 1
	request := d.requests[last]
	switch operation.Op {
	case "first_token":
		request.FirstToken()
	case "retry":
		if !request.Retry(ctx, operation.Status) {
			return answer{"engine": nil}
		}
		return describe(request)
	case "fail":
		request.Fail(operation.Status)
		d.requests = d.requests[:last]
	case "complete":
		request.SetUsage(prefixd.Usage{PromptTokens: 48, CachedTokens: new(uint32(16)), OutputTokens: new(uint32(8))})
		request.Complete()
		fallthrough
	case "cancel":
		request.Close()
		d.requests = d.requests[:last]
	}
	return answer{"ok": true}
}

func describe(request *prefixd.ChosenRequest) answer {
	if request.Engine == nil {
		return answer{"engine": nil, "reason": request.Reason}
	}
	headers := map[string]string{}
	maps.Copy(headers, request.Engine.Headers)
	return answer{
		"engine":   request.Engine.ReplicaId,
		"url":      request.Engine.Url,
		"headers":  headers,
		"tokens":   []int{request.PromptTokens, request.CachedTokens},
		"is_exact": request.IsExact,
		"reason":   request.Reason,
	}
}

func (d *driver) reporter(replica string) *prefixd.Reporter {
	if d.reporters[replica] == nil {
		d.reporters[replica] = d.client.ReportEngine(d.Tenant, d.Model, &inferencecache.RegisteredReplica{
			ReplicaId:   replica,
			HashScheme:  d.HashScheme,
			BlockTokens: uint32(d.BlockTokens),
		})
	}
	return d.reporters[replica]
}

func (d *driver) flush(ctx context.Context, replica string) (answer, error) {
	return answer{"ok": true}, d.reporter(replica).Flush(ctx)
}

// extend reports only the last block of a prompt.
func (d *driver) extend(ctx context.Context, operation operation) (answer, error) {
	hashes := prefixd.BlockHashes(operation.Tokens, d.BlockTokens)
	last := len(hashes) - 1
	options := prefixd.BlockOptions{StartTokens: last * d.BlockTokens}
	if operation.HasParent {
		options.Parent = hashes[last-1]
	}
	if err := d.reporter(operation.Replica).Add(hashes[last:], options); err != nil {
		return nil, err
	}
	return d.flush(ctx, operation.Replica)
}

func (d *driver) lookup(ctx context.Context, tokens []uint32) (answer, error) {
	response, err := d.client.LookupRoute(ctx, &inferencecache.LookupRouteRequest{
		TenantId:   d.Tenant,
		ModelId:    d.Model,
		HashScheme: d.HashScheme,
		TokenIds:   tokens,
	})
	replicas := [][2]any{}
	for _, replica := range response.GetReplicaScores() {
		replicas = append(replicas, [2]any{replica.ReplicaId, replica.MatchedTokens})
	}
	return answer{"replicas": replicas, "reason": response.GetReasonCode()}, err
}

func (d *driver) state(ctx context.Context) (answer, error) {
	state, err := d.client.GetCacheState(ctx, &inferencecache.GetCacheStateRequest{TenantId: d.Tenant, ModelId: d.Model})
	replicas := []string{}
	for _, replica := range state.GetReplicas() {
		replicas = append(replicas, replica.ReplicaId)
	}
	for _, replica := range state.GetRegisteredReplicas() {
		replicas = append(replicas, replica.ReplicaId)
	}
	slices.Sort(replicas)
	return answer{"replicas": slices.Compact(replicas)}, err
}

func (d *driver) startEvents(ctx context.Context, listing bool) (err error) {
	if d.events == nil {
		d.events, err = d.client.StreamCacheEvents(ctx, &inferencecache.StreamEventsRequest{
			TenantId: d.Tenant, ModelId: d.Model, SendInitialEntries: listing,
		})
	}
	return err
}

func (d *driver) receiveEvents(ctx context.Context, count int) (answer, error) {
	if err := d.startEvents(ctx, false); err != nil {
		return nil, err
	}
	events := [][3]string{}
	for len(events) < count {
		event, err := d.events.Recv()
		if _, ok := errors.AsType[*prefixd.UnavailableError](err); ok {
			continue
		}
		if err != nil {
			return nil, err
		}
		events = append(events, [3]string{eventKind(event), event.ReplicaId, hex.EncodeToString(event.PrefixHash)})
	}
	return answer{"events": events}, nil
}

func eventKind(event *inferencecache.CacheEvent) string {
	switch {
	case event.ListingStarted:
		return "LISTING_STARTED"
	case event.ListingFinished:
		return "LISTING_FINISHED"
	case event.MissedEvents:
		return "MISSED_EVENTS"
	}
	return event.Type.String()
}
