package prefixd

import (
	"context"
	"math/rand/v2"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/engine"
	"prefixd.invalid/client/inferencecache"
)

// Reporter reports the cache of one engine. The cluster applies its reports once and in order, however often they are sent: one that arrives late
// can't bring back a prefix that was evicted in between. It is safe for concurrent use.
//
// An engine that isn't heard of for --replica-timeout (30 seconds by default) isn't recommended, so call Report regularly, if need be without
// changes.
type Reporter struct {
	client     *Client
	registered *engine.RegisterRequest
	answer     *engine.RegisterResponse
	// sequence has the number of the last report. Who has taken it sends the next one.
	sequence chan uint64
}

// Changes are changes of an engine's cache. They apply together, in the order of the fields. A report may have 256 KiB, which is enough for some
// 10,000 blocks.
type Changes struct {
	// Cleared is true if the cache was emptied.
	Cleared bool
	// Evicted has the prefixes that the engine no longer holds.
	Evicted []*engine.RemovedPrefixes
	// Cached has the prefixes that the engine holds. They don't expire while the engine is active.
	Cached []*inferencecache.PrefixEntry
	// Stats has the current statistics of the engine; nil if they have not changed.
	Stats *inferencecache.ReplicaStats
	// Leaving is true if the engine stops. It isn't recommended until its next report.
	Leaving bool
}

// RegisterEngine registers an engine, so that its cache can be reported. Another producer that has registered the same replica can't report any
// more. If the request has no registration_id, the client chooses one.
func (c *Client) RegisterEngine(ctx context.Context, request *engine.RegisterRequest) (*Reporter, error) {
	request = proto.CloneOf(request)
	for request.RegistrationId == 0 {
		request.RegistrationId = rand.Uint64()
	}
	answer, err := unary(ctx, c, orderedWrite, nil, func(
		ctx context.Context, node *node, options []grpc.CallOption,
	) (*engine.RegisterResponse, error) {
		return node.engines.Register(ctx, request, options...)
	})
	if err != nil {
		return nil, err
	}
	reporter := &Reporter{client: c, registered: request, answer: answer, sequence: make(chan uint64, 1)}
	reporter.sequence <- 0
	return reporter, nil
}

// Conflict returns a contradiction between this registration and others, for people. It is empty if there is none.
func (r *Reporter) Conflict() string { return r.answer.GetConflict() }

// Report reports changes, and returns when a quorum has committed them. After an error they may have been applied: report them again, or what has
// replaced them. The error is a [*RegistrationError] if the engine must be registered again.
func (r *Reporter) Report(ctx context.Context, changes Changes) error {
	var sequence uint64
	select {
	case sequence = <-r.sequence:
	case <-ctx.Done():
		return ctx.Err()
	}
	sequence++
	defer func() { r.sequence <- sequence }()
	replica := r.registered.GetReplica()
	request := &engine.ReportRequest{
		Epoch:    r.answer.GetEpoch(),
		Sequence: sequence,
		Cleared:  changes.Cleared,
		Removed:  changes.Evicted,
		Update: &inferencecache.CacheStateUpdate{
			TenantId:   r.registered.GetTenantId(),
			ModelId:    r.registered.GetModelId(),
			ReplicaId:  replica.GetReplicaId(),
			HashScheme: replica.GetHashScheme(),
			Prefixes:   changes.Cached,
			Stats:      changes.Stats,
		},
		Leaving: changes.Leaving,
	}
	response, err := unary(ctx, r.client, orderedWrite, nil, func(
		ctx context.Context, node *node, options []grpc.CallOption,
	) (*engine.ReportResponse, error) {
		return node.engines.Report(ctx, request, options...)
	})
	if err != nil {
		return err
	}
	if response.GetResult() != engine.ReportResponse_ACCEPTED {
		return &RegistrationError{Replaced: response.GetResult() == engine.ReportResponse_REPLACED}
	}
	return nil
}
