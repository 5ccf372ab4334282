package prefixd

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

const (
	// Limit of the random pause after the first failed attempt. It doubles with each attempt.
	firstPause = 5 * time.Millisecond
	maxPause   = 500 * time.Millisecond
)

// callPlan says how the attempts of a call are made.
type callPlan struct {
	kind callKind
	// deadline replaces the timeout of the kind, unless it is zero.
	deadline time.Time
	// preferred is the node to try first if it is healthy. It may be nil.
	preferred *node
	// repeatsAreDryRuns is true if the nodes would otherwise count each attempt as a request.
	repeatsAreDryRuns bool
}

// reply is the outcome of one attempt.
type reply[T any] struct {
	message T
	header  metadata.MD
	trailer metadata.MD
	peer    peer.Peer
	err     error
}

// unary makes a call with one response. Attempts may run concurrently, so each has its own header, trailer and peer.
// The caller's options receive those of the chosen answer.
func unary[T any](
	ctx context.Context, c *Client, plan callPlan, options []grpc.CallOption,
	attempt func(context.Context, *node, []grpc.CallOption) (T, error),
) (T, error) {
	var shared []grpc.CallOption
	var best reply[T]
	for _, option := range options {
		switch option := option.(type) {
		case grpc.HeaderCallOption:
			defer func() { *option.HeaderAddr = best.header }()
		case grpc.TrailerCallOption:
			defer func() { *option.TrailerAddr = best.trailer }()
		case grpc.PeerCallOption:
			defer func() { *option.PeerAddr = best.peer }()
		default:
			shared = append(shared, option)
		}
	}
	best = call(ctx, c, plan, func(ctx context.Context, node *node) (r reply[T]) {
		own := []grpc.CallOption{grpc.Header(&r.header), grpc.Trailer(&r.trailer), grpc.Peer(&r.peer)}
		r.message, r.err = attempt(ctx, node, append(own, shared...))
		return r
	})
	return best.message, best.err
}

// call makes the attempts of a call, and returns the best answer. All attempts have ended when it returns.
func call[T any](ctx context.Context, c *Client, plan callPlan, attempt func(context.Context, *node) reply[T]) reply[T] {
	type outcome struct {
		reply[T]
		node *node
	}
	kind := plan.kind
	timeout := c.config.WriteTimeout
	if kind == read {
		timeout = c.config.ReadTimeout
	}
	var group sync.WaitGroup
	defer group.Wait()
	ctx, cancel := context.WithDeadline(ctx, cmp.Or(plan.deadline, time.Now().Add(timeout)))
	defer cancel()
	started := time.Now()
	deadline, _ := ctx.Deadline()
	attempts := newAttempts(c.nodes.health[kind], plan.preferred, started, deadline)
	outcomes := make(chan outcome)
	cancelPrevious := func() {}
	failure := &UnavailableError{}
	var best reply[T]
	for now := started; now.Before(attempts.endsAt) && ctx.Err() == nil; now = time.Now() {
		c.nodes.refresh(now, attempts.count > 0)
		if node := attempts.next(now); node != nil {
			if kind == write {
				cancelPrevious()
				group.Wait()
			}
			attemptCtx, cancelAttempt := context.WithCancel(ctx)
			cancelPrevious = cancelAttempt
			if plan.repeatsAreDryRuns && attempts.isRepeat() {
				attemptCtx = metadata.AppendToOutgoingContext(attemptCtx, "x-prefixd-dry-run", "true")
			}
			release := c.nodes.hold(node)
			group.Go(func() {
				defer release()
				result := outcome{attempt(attemptCtx, node), node}
				select {
				case outcomes <- result:
				case <-attemptCtx.Done():
				}
			})
		}
		select {
		case result := <-outcomes:
			switch {
			case result.err == nil:
				if attempts.answered(result.node, staleness(result.header), time.Now()) {
					best = result.reply
				}
			case ctx.Err() != nil || !time.Now().Before(deadline):
				// The attempt has ended with the call, so its node still counts as silent.
			case isRetryable(result.err):
				failure.add(result.node.server, result.err)
				attempts.failed(result.node, time.Now())
			default:
				result.err = &RefusedError{Server: result.node.server, Err: result.err}
				return result.reply
			}
		case <-time.After(attempts.wait(now)):
		case <-ctx.Done():
		}
	}
	if attempts.best != nil {
		return best
	}
	failure.Attempts = attempts.count
	failure.Elapsed = time.Since(started)
	failure.Err = ctx.Err()
	if !errors.Is(failure.Err, context.Canceled) {
		failure.Err = context.DeadlineExceeded
		for node := range attempts.running {
			failure.add(node.server, status.Error(codes.DeadlineExceeded, "the node did not answer in time"))
		}
		attempts.giveUp(started, time.Now())
	}
	return reply[T]{err: failure}
}

// staleness returns the staleness of an answer; 0 if the node doesn't tell.
func staleness(header metadata.MD) time.Duration {
	values := header.Get("x-prefixd-stale-ms")
	if len(values) == 0 {
		return 0
	}
	ms, _ := strconv.ParseUint(values[0], 10, 64)
	return time.Duration(min(ms, uint64(math.MaxInt64/time.Millisecond))) * time.Millisecond
}

// isRetryable returns true if another node may answer.
func isRetryable(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded:
		return true
	case codes.Canceled:
		// The answer of a node that noticed the deadline first.
		return true
	case codes.Internal, codes.Unknown:
		return isBrokenStream(status.Convert(err).Message())
	default:
		return false
	}
}

// isBrokenStream returns true for the messages with which gRPC reports a stream that ended without the node's status.
// A proxy ends its streams in this way when their node dies. These errors have no type or code of their own.
func isBrokenStream(message string) bool {
	for _, words := range []string{"RST_STREAM", "without sending trailers", "unexpected EOF"} {
		if strings.Contains(message, words) {
			return true
		}
	}
	return false
}

// pause returns the random pause after a failed attempt, the first of which is 1.
func pause(attempt int) time.Duration {
	limit := min(firstPause<<min(attempt-1, 20), maxPause)
	return rand.N(limit)
}

// sleep waits for a pause. It returns an error at once if the context ends before.
func sleep(ctx context.Context, pause time.Duration) error {
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) <= pause {
		return context.DeadlineExceeded
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return nil
	}
}
