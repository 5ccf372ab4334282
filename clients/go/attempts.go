package prefixd

import (
	"slices"
	"time"
)

// maxFresh is the highest staleness of a fresh answer. All nodes come close to it during an election.
const maxFresh = 1500 * time.Millisecond

// attempts decides which nodes get one call, and when. It does no IO. The caller starts the attempts that next names,
// and reports their outcomes, until endsAt.
type attempts struct {
	health *nodeHealth
	endsAt time.Time
	delay  time.Duration
	count  int
	nextAt time.Time
	// queue has the nodes that this round hasn't called yet.
	queue []*node
	// version is that of the nodes in the queue.
	version int
	probe   *node
	// running has the start of each running attempt, by node.
	running map[*node]time.Time
	// awaited is the node whose delay ends at nextAt.
	awaited *node
	// best is the node with the freshest answer.
	best          *node
	bestStaleness time.Duration
}

func newAttempts(health *nodeHealth, preferred *node, now, deadline time.Time) *attempts {
	a := &attempts{
		health:  health,
		endsAt:  deadline,
		delay:   health.currentDelay(),
		nextAt:  now,
		version: health.currentVersion(),
		queue:   health.order(preferred),
		probe:   health.takeProbe(now),
		running: map[*node]time.Time{},
	}
	if a.probe != nil {
		others := slices.DeleteFunc(a.queue, func(node *node) bool { return node == a.probe })
		a.queue = slices.Insert(others, 0, a.probe)
	}
	return a
}

// isRepeat returns true if the latest attempt follows one that is still running, or that has been answered.
func (a *attempts) isRepeat() bool {
	return len(a.running) > 1 || a.best != nil
}

// wait returns the time for which the caller waits for an outcome before it calls next again.
func (a *attempts) wait(now time.Time) time.Duration {
	return min(a.nextAt.Sub(now), a.endsAt.Sub(now))
}

// next returns the node to call now, or nil. The caller cancels the previous attempt of a write.
func (a *attempts) next(now time.Time) *node {
	if now.Before(a.nextAt) {
		return nil
	}
	if a.awaited != nil {
		a.health.avoid(a.awaited, now, noAnswer)
		if a.awaited != a.probe {
			a.delay *= 2
		}
		a.awaited = nil
	}
	a.updateQueue(now)
	if len(a.queue) == 0 {
		// A name may resolve to another node in the meantime.
		a.nextAt = now.Add(minHedgeDelay)
		if !a.expectsBetterAnswer(now) {
			a.endsAt = now
		}
		return nil
	}
	node := a.queue[0]
	a.queue = a.queue[1:]
	delay := a.delay
	if node == a.probe {
		delay = minHedgeDelay
	}
	if a.health.kind == write {
		clear(a.running)
	} else {
		delay = min(delay, a.endsAt.Sub(now)/time.Duration(len(a.queue)+1))
	}
	a.running[node] = now
	a.awaited = node
	a.nextAt = now.Add(delay)
	a.count++
	return node
}

// answered records an answer. It returns true if the answer is the freshest one so far.
func (a *attempts) answered(node *node, staleness time.Duration, now time.Time) bool {
	if staleness <= maxFresh {
		a.health.restore(node)
		a.health.adaptDelay(now.Sub(a.running[node]))
		a.endsAt = now
	} else {
		a.health.avoid(node, now, staleness)
		if a.best == nil {
			// The caller must still have time to use the stale answer.
			a.endsAt = now.Add(a.endsAt.Sub(now) / 2)
		}
	}
	a.endAttempt(node, now)
	if a.best != nil && a.bestStaleness <= staleness {
		return false
	}
	a.best = node
	a.bestStaleness = staleness
	return true
}

// failed records a failure after which another node may answer.
func (a *attempts) failed(node *node, now time.Time) {
	a.health.avoid(node, now, noAnswer)
	a.endAttempt(node, now.Add(pause(a.count)))
	if len(a.running) == 0 && !a.nextAt.Before(a.endsAt) {
		a.endsAt = now
	}
}

// giveUp ends a call that has reached its deadline without an answer.
func (a *attempts) giveUp(started, now time.Time) {
	for node := range a.running {
		a.health.avoid(node, now, noAnswer)
	}
	if len(a.running) > 0 {
		a.health.adaptDelay(now.Sub(started))
	}
}

func (a *attempts) endAttempt(node *node, nextAt time.Time) {
	delete(a.running, node)
	if a.awaited == nil || a.awaited == node {
		a.awaited = nil
		a.nextAt = nextAt
	}
}

// updateQueue begins another round if the nodes have changed, or if a round has ended without an answer. If the call has
// a stale answer, it drops the nodes without a better one.
func (a *attempts) updateQueue(now time.Time) {
	version := a.health.currentVersion()
	if version != a.version || (len(a.queue) == 0 && a.best == nil) {
		a.version = version
		a.queue = slices.DeleteFunc(a.health.order(nil), func(node *node) bool {
			_, isRunning := a.running[node]
			return isRunning || node == a.best
		})
	}
	if a.best != nil {
		a.queue = slices.DeleteFunc(a.queue, func(node *node) bool { return !a.health.mayBeFresher(node, a.best, now) })
	}
}

func (a *attempts) expectsBetterAnswer(now time.Time) bool {
	for node := range a.running {
		if a.best == nil || a.health.mayBeFresher(node, a.best, now) {
			return true
		}
	}
	return false
}
