// Driver runs the calls that tests/clients writes to its standard input, one JSON object in each line, and writes the answers.
package main

import (
	"bufio"
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"

	prefixd "prefixd.invalid/client"
	"prefixd.invalid/client/engine"
	"prefixd.invalid/client/inferencecache"
)

type settings struct {
	Servers     []string `json:"servers"`
	Tenant      string   `json:"tenant"`
	Model       string   `json:"model"`
	HashScheme  string   `json:"hash_scheme"`
	BlockTokens int      `json:"block_tokens"`
}

type operation struct {
	Op      string   `json:"op"`
	Tokens  []uint32 `json:"tokens"`
	Replica string   `json:"replica"`
	Count   int      `json:"count"`
}

type answer map[string]any

type driver struct {
	settings
	client    *prefixd.Client
	reporters map[string]*prefixd.Reporter
	events    *prefixd.Stream[inferencecache.CacheEvent]
}

func main() {
	lines := json.NewDecoder(bufio.NewReader(os.Stdin))
	answers := json.NewEncoder(os.Stdout)
	driver := driver{reporters: map[string]*prefixd.Reporter{}}
	if err := lines.Decode(&driver.settings); err != nil {
		log.Fatal(err)
	}
	client, err := prefixd.New(prefixd.Config{Servers: driver.Servers})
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
		cached := prefixd.Prefix(operation.Tokens, d.BlockTokens)
		return d.report(ctx, operation.Replica, prefixd.Changes{Cached: []*inferencecache.PrefixEntry{cached}})
	case "evict":
		evicted := &engine.RemovedPrefixes{PrefixHashes: prefixd.BlockHashes(operation.Tokens, d.BlockTokens)}
		return d.report(ctx, operation.Replica, prefixd.Changes{Evicted: []*engine.RemovedPrefixes{evicted}})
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
		return answer{"ok": true}, d.startEvents(ctx)
	case "events":
		return d.receiveEvents(ctx, operation.Count)
	}
	return nil, fmt.Errorf("unknown operation %q", operation.Op)
}

func (d *driver) report(ctx context.Context, replica string, changes prefixd.Changes) (answer, error) {
	if d.reporters[replica] == nil {
		reporter, err := d.client.RegisterEngine(ctx, &engine.RegisterRequest{
			TenantId: d.Tenant,
			ModelId:  d.Model,
			Replica: &inferencecache.RegisteredReplica{
				ReplicaId:   replica,
				HashScheme:  d.HashScheme,
				BlockTokens: uint32(d.BlockTokens),
			},
		})
		if err != nil {
			return nil, err
		}
		d.reporters[replica] = reporter
	}
	return answer{"ok": true}, d.reporters[replica].Report(ctx, changes)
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

func (d *driver) startEvents(ctx context.Context) (err error) {
	if d.events == nil {
		d.events, err = d.client.StreamCacheEvents(ctx, &inferencecache.StreamEventsRequest{TenantId: d.Tenant, ModelId: d.Model})
	}
	return err
}

func (d *driver) receiveEvents(ctx context.Context, count int) (answer, error) {
	if err := d.startEvents(ctx); err != nil {
		return nil, err
	}
	events := [][3]string{}
	for len(events) < count {
		event, err := d.events.Recv()
		if err != nil {
			return nil, err
		}
		events = append(events, [3]string{event.Type.String(), event.ReplicaId, hex.EncodeToString(event.PrefixHash)})
	}
	return answer{"events": events}, nil
}
