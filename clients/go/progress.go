package prefixd

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"prefixd.invalid/client/gatewaypb"
)

const (
	// Further events are dropped while this many are queued.
	maxQueuedEvents = 16384
	// Most events in one call.
	maxEventsPerCall = 4096
	// Time for which events are collected before they are sent.
	progressDelay = 10 * time.Millisecond
	// Time between two reports that a request is still in flight.
	runningInterval = 5 * time.Second
)

// progressQueue has the open requests of a client, and their unsent events. It is safe for concurrent use.
type progressQueue struct {
	// changed wakes the sender when an event is queued.
	changed chan struct{}
	// urgent ends the sender's delay. A request that refers to a stored response may follow its report at once.
	urgent chan struct{}
	// preferred is the node that has made the latest choice. It needn't pass the reports on.
	preferred atomic.Pointer[node]

	mu sync.Mutex
	// open has the tenant of each open request.
	open map[uint64]string
	// queued has the events of each tenant, oldest first.
	queued      map[string][]*gatewaypb.Progress
	queuedCount int
	hasSender   bool
}

func newProgressQueue() *progressQueue {
	return &progressQueue{
		changed: make(chan struct{}, 1),
		urgent:  make(chan struct{}, 1),
		open:    map[uint64]string{},
		queued:  map[string][]*gatewaypb.Progress{},
	}
}

// add adds an open request. It returns true if the caller must start a sender.
func (q *progressQueue) add(requestID uint64, tenant string) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.open[requestID] = tenant
	hadSender := q.hasSender
	q.hasSender = true
	return !hadSender
}

// push queues an event of an open request. An end closes the request, even if the queue is full.
func (q *progressQueue) push(progress *gatewaypb.Progress) {
	q.mu.Lock()
	defer q.mu.Unlock()
	tenant, isOpen := q.open[progress.RequestId]
	if progress.Event != gatewaypb.Progress_FIRST_TOKEN {
		delete(q.open, progress.RequestId)
	}
	if isOpen && q.queuedCount < maxQueuedEvents {
		q.queued[tenant] = append(q.queued[tenant], progress)
		q.queuedCount++
	}
	if progress.ResponseId != "" {
		notify(q.urgent)
	}
	notify(q.changed)
}

// notify leaves a signal in a channel, unless it has one already.
func notify(signals chan struct{}) {
	select {
	case signals <- struct{}{}:
	default:
	}
}

// collect waits for further events, until the delay has passed or an event has a response id.
func (q *progressQueue) collect(delay time.Duration) {
	select {
	case <-q.urgent:
	case <-time.After(delay):
	}
}

// take removes the queued events, and returns them as calls. listsOpen adds RUNNING for each open request.
func (q *progressQueue) take(listsOpen bool) []*gatewaypb.ReportProgressRequest {
	q.mu.Lock()
	defer q.mu.Unlock()
	if listsOpen {
		for id, tenant := range q.open {
			q.queued[tenant] = append(q.queued[tenant], &gatewaypb.Progress{RequestId: id, Event: gatewaypb.Progress_RUNNING})
		}
	}
	var calls []*gatewaypb.ReportProgressRequest
	for tenant, events := range q.queued {
		for batch := range slices.Chunk(events, maxEventsPerCall) {
			calls = append(calls, &gatewaypb.ReportProgressRequest{TenantId: tenant, Progress: batch})
		}
	}
	clear(q.queued)
	q.queuedCount = 0
	return calls
}

// stopIfIdle returns true if nothing is open or queued. The sender must then end.
func (q *progressQueue) stopIfIdle() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.hasSender = len(q.open) > 0 || q.queuedCount > 0
	return !q.hasSender
}

// openRequest reports a request as running, until an event ends it.
func (c *Client) openRequest(requestID uint64, tenant string) {
	if c.progress.add(requestID, tenant) {
		go c.sendProgress()
	}
}

// sendProgress sends the progress of the client's requests, until none is open or the client is closed.
func (c *Client) sendProgress() {
	runningAt := time.Now().Add(runningInterval)
	for !c.progress.stopIfIdle() {
		select {
		case <-c.progress.changed:
			c.progress.collect(progressDelay)
		case <-time.After(time.Until(runningAt)):
		case <-c.nodes.ctx.Done():
			return
		}
		listsOpen := !time.Now().Before(runningAt)
		if listsOpen {
			runningAt = time.Now().Add(runningInterval)
		}
		for _, batch := range c.progress.take(listsOpen) {
			_, err := unary(c.nodes.ctx, c, callPlan{kind: read, preferred: c.progress.preferred.Load()}, nil, func(
				ctx context.Context, node *node, options []grpc.CallOption,
			) (*gatewaypb.ReportProgressResponse, error) {
				return node.gateway.ReportProgress(ctx, batch, options...)
			})
			if err != nil {
				slog.Debug("prefixd: no node has accepted the progress of requests", "error", err)
			}
		}
	}
}
