package prefixd

import (
	"context"
	"errors"
	"io"
	"math"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/inferencecache"
)

// Stream receives messages from one node, and continues on another one when the connection breaks. It must not be used concurrently. It takes
// resources until its context ends.
type Stream[M any] struct {
	ctx    context.Context
	client *Client
	// open calls a node.
	open func(context.Context, *node) (grpc.ServerStreamingClient[M], error)
	// opened and received remember where the next node must continue.
	opened   func(metadata.MD)
	received func(*M)

	// current is nil after an error.
	current *nodeStream[M]
	// failure has the failures since the last message.
	failure      *UnavailableError
	failingSince time.Time
}

// nodeStream is a stream from one node.
type nodeStream[M any] struct {
	grpc.ServerStreamingClient[M]
	cancel   context.CancelFunc
	node     *node
	header   metadata.MD
	openedAt time.Time
}

// StreamCacheEvents returns a stream of what is applied to a tenant's prefixes and replicas. It is open when the call returns: later events are
// received once and in order, also if the node that sends them fails. An event with MissedEvents says that some were lost, because the caller was
// too slow or the node no longer had them.
//
// With SendInitialEntries, the stream begins with the current entries, between events with ListingStarted and
// ListingFinished. A new listing begins if the stream breaks during a listing, and in place of MissedEvents. Discard
// all earlier entries at each ListingStarted.
func (c *Client) StreamCacheEvents(ctx context.Context, request *inferencecache.StreamEventsRequest) (*Stream[inferencecache.CacheEvent], error) {
	request = proto.CloneOf(request)
	return newStream(&Stream[inferencecache.CacheEvent]{
		ctx:    ctx,
		client: c,
		open: func(ctx context.Context, node *node) (grpc.ServerStreamingClient[inferencecache.CacheEvent], error) {
			return node.cache.StreamCacheEvents(ctx, request)
		},
		opened: func(header metadata.MD) {
			// A stream that breaks before its listing is finished needs a new listing.
			if request.SendInitialEntries {
				return
			}
			cluster := header.Get("x-prefixd-cluster")
			if len(cluster) > 0 && (request.AfterLogIndex == 0 || request.AfterClusterId == "") {
				request.AfterClusterId = cluster[0]
			}
			values := header.Get("x-prefixd-applied-index")
			if request.AfterLogIndex > 0 || len(values) == 0 {
				return
			}
			if index, err := strconv.ParseUint(values[0], 10, 64); err == nil {
				request.AfterLogIndex, request.AfterLogPosition = index, math.MaxUint32
			}
		},
		received: func(event *inferencecache.CacheEvent) {
			request.AfterLogIndex, request.AfterLogPosition = event.GetLogIndex(), event.GetLogPosition()
			request.AfterClusterId = event.GetClusterId()
		},
	})
}

// StreamMetrics returns a stream of the metrics of one node, which [Stream.Server] names. When the connection breaks, it continues with those of
// another node. To watch a certain node, use a client with this node alone.
func (c *Client) StreamMetrics(ctx context.Context, request *inferencecache.StreamMetricsRequest) (*Stream[inferencecache.Metric], error) {
	return newStream(&Stream[inferencecache.Metric]{
		ctx:    ctx,
		client: c,
		open: func(ctx context.Context, node *node) (grpc.ServerStreamingClient[inferencecache.Metric], error) {
			return node.cache.StreamMetrics(ctx, request)
		},
		opened:   func(metadata.MD) {},
		received: func(*inferencecache.Metric) {},
	})
}

func newStream[M any](stream *Stream[M]) (*Stream[M], error) {
	if err := stream.connect(); err != nil {
		return nil, err
	}
	return stream, nil
}

// Recv waits for the next message. If the stream breaks and no node can continue it before Config.ReadTimeout, the error is an
// [*UnavailableError]. After an error, Recv may be called again: it continues after the last message.
func (s *Stream[M]) Recv() (*M, error) {
	for {
		if s.current == nil {
			if err := s.connect(); err != nil {
				return nil, err
			}
		}
		message, err := s.current.Recv()
		if err == nil {
			s.failure = nil
			s.received(message)
			return message, nil
		}
		if err := s.disconnect(err); err != nil {
			return nil, err
		}
	}
}

// Server returns the address of the node that sent the last message.
func (s *Stream[M]) Server() string {
	if s.current == nil {
		return ""
	}
	return s.current.node.server
}

// connect opens the stream on the best node that accepts it.
func (s *Stream[M]) connect() error {
	var mu sync.Mutex
	var opened []*nodeStream[M]
	best := call(s.ctx, s.client, callPlan{kind: read}, func(ctx context.Context, node *node) reply[*nodeStream[M]] {
		stream, err := s.connectTo(ctx, node)
		if err != nil {
			return reply[*nodeStream[M]]{err: err}
		}
		mu.Lock()
		defer mu.Unlock()
		opened = append(opened, stream)
		return reply[*nodeStream[M]]{message: stream, header: stream.header}
	})
	for _, stream := range opened {
		if stream != best.message {
			stream.cancel()
		}
	}
	if best.err != nil {
		return best.err
	}
	s.current = best.message
	s.opened(best.header)
	return nil
}

// connectTo opens the stream on a node. attempt limits the time until it is open.
func (s *Stream[M]) connectTo(attempt context.Context, node *node) (*nodeStream[M], error) {
	ctx, cancel := context.WithCancel(s.ctx)
	context.AfterFunc(ctx, s.client.nodes.hold(node))
	keep := context.AfterFunc(attempt, cancel)
	stream, err := s.open(ctx, node)
	var header metadata.MD
	if err == nil {
		header, err = stream.Header()
	}
	if err == nil && header == nil {
		// The node has answered with an error alone.
		if _, err = stream.Recv(); errors.Is(err, io.EOF) {
			err = status.Error(codes.Unavailable, "the node ended the stream")
		}
	}
	if !keep() && err == nil {
		err = status.Error(codes.DeadlineExceeded, "the node did not open the stream in time")
	}
	if err != nil {
		cancel()
		return nil, err
	}
	return &nodeStream[M]{stream, cancel, node, header, time.Now()}, nil
}

// disconnect ends the current stream after an error. It returns an error if no other node may continue it.
func (s *Stream[M]) disconnect(err error) error {
	current := s.current
	s.current = nil
	current.cancel()
	if s.ctx.Err() != nil {
		return s.ctx.Err()
	}
	if errors.Is(err, io.EOF) {
		err = status.Error(codes.Unavailable, "the node ended the stream")
	}
	if !isRetryable(err) {
		return &RefusedError{Server: current.node.server, Err: err}
	}
	timeout, now := s.client.config.ReadTimeout, time.Now()
	if s.failure == nil || now.Sub(current.openedAt) > timeout {
		s.failure, s.failingSince = &UnavailableError{}, now
	}
	s.failure.Attempts++
	s.failure.add(current.node.server, err)
	s.client.nodes.health[read].avoid(current.node, now, noAnswer)
	if now.Sub(s.failingSince) > timeout {
		failure := s.failure
		s.failure = nil
		failure.Elapsed, failure.Err = now.Sub(s.failingSince), context.DeadlineExceeded
		return failure
	}
	return sleep(s.ctx, pause(s.failure.Attempts))
}
