package prefixd

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"
)

// The rules of this file and of attempts.go are in docs/contributing/client-failover.md.
const (
	// minHedgeDelay is the shortest delay of a read, and the delay after a probe.
	minHedgeDelay = 50 * time.Millisecond
	maxDelay      = 10 * time.Second
	maxBackoff    = 30 * time.Second
	// recheckAfter is the time for which a repeated failure of a node is assumed to last.
	recheckAfter = time.Second
	// noAnswer is the staleness of a node that has failed or is silent.
	noAnswer = time.Duration(math.MaxInt64)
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

	mu     sync.Mutex
	nodes  []*node
	states map[*node]*nodeState
	// version changes with the list of nodes.
	version int
	// turn is an index of nodes.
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

func newNodeHealth(kind callKind) *nodeHealth {
	return &nodeHealth{kind: kind, minDelay: minDelays[kind], firstBackoff: time.Second}
}

// setNodes replaces the nodes, of which there must be at least one. A node that remains keeps its health and its turn.
// Otherwise the turn passes to the index first.
func (h *nodeHealth) setNodes(nodes []*node, first int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	states := map[*node]*nodeState{}
	for index, node := range nodes {
		states[node] = h.state(node)
		if len(h.nodes) > 0 && node == h.nodes[h.turn] {
			first = index
		}
	}
	h.nodes = nodes
	h.states = states
	h.turn = first
	h.version++
}

func (h *nodeHealth) currentVersion() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.version
}

// state returns the health of a node. Changes to the health of a removed node are discarded.
func (h *nodeHealth) state(node *node) *nodeState {
	if state, ok := h.states[node]; ok {
		return state
	}
	return &nodeState{}
}

// order returns the nodes in the order of a call: healthy nodes, stale nodes by freshness, failed nodes. The
// healthy nodes begin with preferred, which may be nil, and doesn't use up a turn.
func (h *nodeHealth) order(preferred *node) []*node {
	h.mu.Lock()
	defer h.mu.Unlock()
	order := slices.Concat(h.nodes[h.turn:], h.nodes[:h.turn])
	slices.SortStableFunc(order, func(a, b *node) int {
		return cmp.Or(
			cmp.Compare(min(h.states[a].failures, 1), min(h.states[b].failures, 1)),
			h.states[b].currentAt.Compare(h.states[a].currentAt),
			h.states[a].failedAt.Compare(h.states[b].failedAt),
		)
	})
	if at := slices.Index(order, preferred); at >= 0 && h.states[preferred].failures == 0 {
		return slices.Insert(slices.Delete(order, at, at+1), 0, preferred)
	}
	h.turn = slices.Index(h.nodes, order[0])
	if h.kind != write {
		h.turn = (h.turn + 1) % len(order)
	}
	return order
}

// takeProbe returns an avoided node whose backoff has ended, or nil. It starts the node's next backoff.
func (h *nodeHealth) takeProbe(now time.Time) *node {
	if h.kind == write {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, node := range h.nodes {
		if state := h.states[node]; state.failures > 0 && !now.Before(state.probeAt) {
			h.backOff(state, now)
			return node
		}
	}
	return nil
}

func (h *nodeHealth) backOff(node *nodeState, now time.Time) {
	node.probeAt = now.Add(min(h.firstBackoff<<min(node.failures, 20), maxBackoff))
	node.failures++
}

// avoid records that a node has failed, is silent, or has given a stale answer.
func (h *nodeHealth) avoid(avoided *node, now time.Time, staleness time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	node := h.state(avoided)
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
func (h *nodeHealth) restore(node *node) {
	h.mu.Lock()
	defer h.mu.Unlock()
	*h.state(node) = nodeState{}
}

// mayBeFresher returns false if a node keeps failing, and is known to be no fresher than another node.
func (h *nodeHealth) mayBeFresher(candidate, than *node, now time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	node := h.state(candidate)
	keepsFailing := node.failures > 1 && now.Sub(node.failedAt) < recheckAfter
	return !keepsFailing || node.currentAt.After(h.state(than).currentAt)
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
