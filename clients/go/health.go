package prefixd

import (
	"cmp"
	"slices"
	"sync"
	"time"
)

// nodeHealth has the recent failures of all nodes, and decides in which order they are tried: healthy ones round-robin, then those that failed
// recently, the earliest failure first.
type nodeHealth struct {
	mu          sync.Mutex
	penaltyEnds []time.Time
	turn        int
}

func newNodeHealth(nodes, first int) *nodeHealth {
	return &nodeHealth{penaltyEnds: make([]time.Time, nodes), turn: first}
}

// order returns the order in which the next call tries the nodes.
func (h *nodeHealth) order(now time.Time) []int {
	h.mu.Lock()
	defer h.mu.Unlock()
	order := make([]int, len(h.penaltyEnds))
	for i := range order {
		order[i] = (h.turn + i) % len(order)
	}
	h.turn = (h.turn + 1) % len(order)
	penalty := func(node int) time.Duration { return max(0, h.penaltyEnds[node].Sub(now)) }
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(penalty(a), penalty(b)) })
	return order
}

// failed records a failure of a node, which is tried after healthy ones until penaltyEnd.
func (h *nodeHealth) failed(node int, penaltyEnd time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.penaltyEnds[node] = penaltyEnd
}

// answered records a response of a node.
func (h *nodeHealth) answered(node int) { h.failed(node, time.Time{}) }
