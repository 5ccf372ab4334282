package prefixd

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/engine"
	"prefixd.invalid/client/inferencecache"
)

const (
	hashMaxBytes = 128
	retryPause   = time.Second
	leaveTimeout = 3 * time.Second
)

// PromptOptions are the options of [Reporter.AddTokens].
type PromptOptions struct {
	// Adapter is the adapter (LoRA) of the request; empty for the base model.
	Adapter string
	// CacheSalt is the cache salt of the request, if it has one.
	CacheSalt string
	// Tier is the storage that has the blocks.
	Tier inferencecache.CacheTier
}

// BlockOptions are the options of [Reporter.Add]. By default, the blocks begin a prompt of the base model.
type BlockOptions struct {
	// Adapter is the adapter (LoRA) of the blocks; empty for the base model.
	Adapter string
	// Tier is the storage that has the blocks. To report a move, add them again.
	Tier inferencecache.CacheTier
	// StartTokens is the number of tokens of the prompt before the first block.
	StartTokens int
	// Parent is the hash of the block that ends at StartTokens. Without it, the reporter must resend the whole cache
	// when the index drops entries.
	Parent []byte
}

// Reporter reports the cache of one engine. It is safe for concurrent use. Only Flush and Close wait for the cluster.
//
// A goroutine registers the engine, batches the changes, sends heartbeats, retries, and resends what the index has
// lost. It logs failures with [log/slog].
type Reporter struct {
	client *Client
	log    *slog.Logger
	stop   context.CancelFunc
	done   chan struct{}

	mu      sync.Mutex
	blocks  *cachedBlocks
	err     error         // of the last call, or the reason why the reporter has stopped
	changed chan struct{} // closed and replaced by each update
}

// ReportEngine starts to report the cache of an engine. The replica needs ReplicaId, HashScheme and BlockTokens. Close
// the reporter before the client.
func (c *Client) ReportEngine(tenant, model string, replica *inferencecache.RegisteredReplica) *Reporter {
	ctx, stop := context.WithCancel(context.Background())
	reporter := &Reporter{
		client:  c,
		log:     slog.With("replica", replica.GetReplicaId()),
		stop:    stop,
		done:    make(chan struct{}),
		blocks:  newCachedBlocks(tenant, model, proto.CloneOf(replica)),
		changed: make(chan struct{}),
	}
	go reporter.run(ctx)
	return reporter
}

// AddTokens records that the engine has cached all full blocks of a prompt, and returns their hashes.
func (r *Reporter) AddTokens(tokens []uint32, options PromptOptions) [][]byte {
	var root *uint64
	if options.CacheSalt != "" {
		root = new(SaltHash(options.CacheSalt))
	}
	hashes := blockHashes(root, tokens, int(r.blocks.replica.GetBlockTokens()))
	r.update(func() { r.blocks.add(hashes, BlockOptions{Adapter: options.Adapter, Tier: options.Tier}) })
	return hashes
}

// Add records that the engine has cached consecutive blocks. Each hash covers its block and all blocks before it. The
// error is [ErrInvalidHash], and then no block was added.
func (r *Reporter) Add(hashes [][]byte, options BlockOptions) error {
	for _, hash := range hashes {
		if len(hash) == 0 || len(hash) > hashMaxBytes {
			return ErrInvalidHash
		}
	}
	r.update(func() { r.blocks.add(hashes, options) })
	return nil
}

// Remove records that the engine has evicted blocks. The adapter is empty for the base model.
func (r *Reporter) Remove(hashes [][]byte, adapter string) {
	r.update(func() { r.blocks.remove(hashes, adapter) })
}

// Clear records that the engine's cache is empty.
func (r *Reporter) Clear() {
	r.update(r.blocks.clear)
}

// SetStats sets the engine's current statistics. Call it about once a second.
func (r *Reporter) SetStats(stats *inferencecache.ReplicaStats) {
	r.update(func() { r.blocks.setStats(proto.CloneOf(stats)) })
}

// Flush waits until the cluster has committed all earlier changes. After a [*RefusedError] or the end of the context,
// the reporter keeps trying. After [ErrReplaced] or [ErrClosed], it has stopped.
func (r *Reporter) Flush(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	changes := r.blocks.changes
	for r.blocks.committed < changes {
		var unavailable *UnavailableError
		if r.err != nil && !errors.As(r.err, &unavailable) {
			return r.err
		}
		if ctx.Err() != nil {
			return errors.Join(ctx.Err(), r.err)
		}
		r.awaitUpdate(ctx, nil)
	}
	return nil
}

// Close reports that the engine stops, so that lookups omit it. It waits for at most 3 seconds.
func (r *Reporter) Close() {
	r.stop()
	<-r.done
}

// update changes the state under the lock, and wakes all goroutines that wait for it.
func (r *Reporter) update(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
	close(r.changed)
	r.changed = make(chan struct{})
}

// awaitUpdate releases the lock until the next update, the timeout or the end of the context.
func (r *Reporter) awaitUpdate(ctx context.Context, timeout <-chan time.Time) {
	changed := r.changed
	r.mu.Unlock()
	defer r.mu.Lock()
	select {
	case <-changed:
	case <-timeout:
	case <-ctx.Done():
	}
}

// run makes all calls. No other goroutine uses the epoch.
func (r *Reporter) run(ctx context.Context) {
	defer close(r.done)
	for ctx.Err() == nil {
		if r.blocks.epoch == 0 {
			r.register(ctx)
		} else if err := r.report(ctx); errors.Is(err, ErrReplaced) {
			r.log.Error("prefixd: stopped reporting", "error", err)
			r.update(func() { r.err = err })
			return
		}
	}
	if r.blocks.epoch != 0 {
		r.leave()
	}
	r.update(func() { r.err = ErrClosed })
}

func (r *Reporter) register(ctx context.Context) {
	request := &engine.RegisterRequest{
		TenantId:       r.blocks.tenant,
		ModelId:        r.blocks.model,
		Replica:        r.blocks.replica,
		NewCache:       true,
		RegistrationId: max(rand.Uint64(), 1),
	}
	response, err := callUntilAnswered(ctx, r, engine.EngineReportsClient.Register, request)
	if err != nil {
		return
	}
	if response.GetConflict() != "" {
		r.log.Error("prefixd: the engine contradicts other engines", "conflict", response.GetConflict())
	}
	r.update(func() { r.blocks.registered(response) })
}

// report sends a report if one is due, and waits otherwise.
func (r *Reporter) report(ctx context.Context) error {
	r.mu.Lock()
	if wait := r.blocks.wait(time.Now()); wait > 0 {
		r.awaitUpdate(ctx, time.After(wait))
		r.mu.Unlock()
		return nil
	}
	request := r.blocks.report(time.Now())
	r.mu.Unlock()
	response, err := callUntilAnswered(ctx, r, engine.EngineReportsClient.Report, request)
	if err != nil {
		return err
	}
	switch response.GetResult() {
	case engine.ReportResponse_ACCEPTED:
		r.update(func() { r.blocks.accepted(response, time.Now()) })
	case engine.ReportResponse_REPLACED:
		return ErrReplaced
	default:
		r.blocks.epoch = 0
	}
	return nil
}

func (r *Reporter) leave() {
	ctx, cancel := context.WithTimeout(context.Background(), leaveTimeout)
	defer cancel()
	r.mu.Lock()
	request := r.blocks.report(time.Now())
	r.mu.Unlock()
	request.Leaving = true
	if _, err := callUntilAnswered(ctx, r, engine.EngineReportsClient.Report, request); err != nil {
		r.log.Warn("prefixd: could not report that the engine stops", "error", err)
	}
}

// callUntilAnswered repeats a call. It fails only if the context ends.
func callUntilAnswered[Request, Response any](
	ctx context.Context, r *Reporter,
	method func(engine.EngineReportsClient, context.Context, Request, ...grpc.CallOption) (Response, error),
	request Request,
) (Response, error) {
	attempt := func(ctx context.Context, node *node, options []grpc.CallOption) (Response, error) {
		return method(node.engines, ctx, request, options...)
	}
	for failures := 0; ; failures++ {
		response, err := unary(ctx, r.client, callPlan{kind: orderedWrite}, nil, attempt)
		r.update(func() { r.err = err })
		if err == nil || sleep(ctx, retryPause) != nil {
			return response, err
		}
		if failures == 0 {
			r.log.Warn("prefixd: can't report, trying again until it works", "error", err)
		}
	}
}
