package prefixd

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"
)

// The rules of this file and of attempts.go are in docs/client-failover.md.
const (
	// minHedgeDelay is the shortest delay of a read, and the delay after a probe.
	minHedgeDelay = 50 * time.Millisecond
	maxDelay      = 10 * time.Second
	maxBackoff    = 30 * time.Second
	// recheckAfter is the time for which a repeated failure of a node is assumed to last.
	recheckAfter = time.Second
	// noAnswer is the staleness of a node that has failed or is silent.
	noAnswer = time.Duration(math.MaxInt64)
	// noNode stands for the index of a node where there is none.
	noNode = -1
)

// callKind is a kind of calls with its own timeout and health of the nodes.
type callKind int

const (
	read callKind = iota
	// write has no sequence number, so a copy could be applied after a later write. Only one attempt runs at a time.
	write
	// orderedWrite is a write that is applied once and in order, however often it is sent.
	orderedWrite
	callKinds
)

var minDelays = [callKinds]time.Duration{
	read:         minHedgeDelay,
	orderedWrite: 250 * time.Millisecond,
	write:        2500 * time.Millisecond,
}

// nodeHealth is what a client knows of the nodes, for one kind of call. It is safe for concurrent use.
type nodeHealth struct {
	kind         callKind
	minDelay     time.Duration
	firstBackoff time.Duration

	mu    sync.Mutex
	nodes []nodeState
	turn  int
	delay time.Duration
}

// nodeState is the health of one node. The zero value is for a healthy node.
type nodeState struct {
	// failures is the number of backoff periods since the last fresh answer.
	failures int
	failedAt time.Time
	probeAt  time.Time
	// currentAt is the time at which a stale node was last current. It is zero for a node without an answer.
	currentAt time.Time
}

func newNodeHealth(kind callKind, nodes, first int) *nodeHealth {
	return &nodeHealth{
		kind:         kind,
		minDelay:     minDelays[kind],
		firstBackoff: time.Second,
		nodes:        make([]nodeState, nodes),
		turn:         first,
	}
}

// order returns the nodes in the order of a call: healthy nodes, stale nodes by freshness, failed nodes.
func (h *nodeHealth) order() []int {
	h.mu.Lock()
	defer h.mu.Unlock()
	order := make([]int, len(h.nodes))
	for i := range order {
		order[i] = (h.turn + i) % len(order)
	}
	slices.SortStableFunc(order, func(a, b int) int {
		return cmp.Or(
			cmp.Compare(min(h.nodes[a].failures, 1), min(h.nodes[b].failures, 1)),
			h.nodes[b].currentAt.Compare(h.nodes[a].currentAt),
			h.nodes[a].failedAt.Compare(h.nodes[b].failedAt),
		)
	})
	h.turn = order[0]
	if h.kind != write {
		h.turn = (h.turn + 1) % len(order)
	}
	return order
}

// takeProbe returns an avoided node whose backoff has ended, or noNode. It starts the node's next backoff.
func (h *nodeHealth) takeProbe(now time.Time) int {
	if h.kind == write {
		return noNode
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for index := range h.nodes {
		if node := &h.nodes[index]; node.failures > 0 && !now.Before(node.probeAt) {
			h.backOff(node, now)
			return index
		}
	}
	return noNode
}

func (h *nodeHealth) backOff(node *nodeState, now time.Time) {
	node.probeAt = now.Add(min(h.firstBackoff<<min(node.failures, 20), maxBackoff))
	node.failures++
}

// avoid records that a node has failed, is silent, or has given a stale answer.
func (h *nodeHealth) avoid(index int, now time.Time, staleness time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	node := &h.nodes[index]
	node.failedAt = now
	node.currentAt = time.Time{}
	if staleness != noAnswer {
		node.currentAt = now.Add(-staleness)
	}
	if !now.Before(node.probeAt) {
		h.backOff(node, now)
	}
}

// restore records a fresh answer.
func (h *nodeHealth) restore(index int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.nodes[index] = nodeState{}
}

// mayBeFresher returns false if a node keeps failing, and is known to be no fresher than another node.
func (h *nodeHealth) mayBeFresher(index, than int, now time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	node := h.nodes[index]
	keepsFailing := node.failures > 1 && now.Sub(node.failedAt) < recheckAfter
	return !keepsFailing || node.currentAt.After(h.nodes[than].currentAt)
}

// currentDelay returns the time for which a call waits for a node before it calls the next one.
func (h *nodeHealth) currentDelay() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return max(h.delay, h.minDelay)
}

// adaptDelay moves the delay toward twice the duration of a call. One slow call at most doubles it.
func (h *nodeHealth) adaptDelay(duration time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delay := max(h.delay, h.minDelay)
	h.delay = min(max(2*duration, delay*7/8), 2*delay, maxDelay)
}
