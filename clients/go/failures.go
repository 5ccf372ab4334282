package prefixd

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"prefixd.invalid/client/gatewaypb"
)

const (
	// Time for which a failure counts against its engine.
	failureMemory = 10 * time.Second
	// Most blamed failures that are kept for one engine.
	maxBlames = 8
	// The status of an attempt without a response.
	noResponse = 0
)

var unreachableStatuses = []int{noResponse, 502, 503, 504}

// engineKey identifies an engine. Models share an engine if their keys are equal.
type engineKey struct{ tenant, replicaID, url string }

// failedAttempt is one failure of a request.
type failedAttempt struct {
	engine   engineKey
	status   int
	failedAt time.Time
	isBlamed bool
}

// failureHistory has the failures of one engine.
type failureHistory struct {
	failedAt time.Time
	// blamedAt has the times of the failures for which the engine is blamed, in ascending order.
	blamedAt []time.Time
}

// engineFailures has the recent failures of all engines. An engine that fails at once has no load, and would attract
// all requests. The rules are in docs/choose-reference.md. It is safe for concurrent use, and makes no calls.
type engineFailures struct {
	mu      sync.Mutex
	engines map[engineKey]*failureHistory
}

func newEngineFailures() *engineFailures {
	return &engineFailures{engines: map[engineKey]*failureHistory{}}
}

// record records a failure, with or without blame.
func (f *engineFailures) record(attempt *failedAttempt) {
	f.mu.Lock()
	defer f.mu.Unlock()
	history := cmp.Or(f.engines[attempt.engine], &failureHistory{})
	f.engines[attempt.engine] = history
	if attempt.failedAt.After(history.failedAt) {
		history.failedAt = attempt.failedAt
	}
	if attempt.isBlamed {
		times := append(history.blamedAt, attempt.failedAt)
		slices.SortFunc(times, time.Time.Compare)
		history.blamedAt = times[max(len(times)-maxBlames, 0):]
	}
}

// withdraw withdraws the blame for a failure. The failures of other requests still count.
func (f *engineFailures) withdraw(attempt *failedAttempt) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if history := f.engines[attempt.engine]; history != nil {
		if at := slices.IndexFunc(history.blamedAt, attempt.failedAt.Equal); at >= 0 {
			history.blamedAt = slices.Delete(history.blamedAt, at, at+1)
		}
	}
}

// recent returns the engines of a tenant that have failed recently: the blamed ones first, and among equals the latest
// failure first.
func (f *engineFailures) recent(tenant string, needsBlame bool, now time.Time) []engineKey {
	f.mu.Lock()
	defer f.mu.Unlock()
	oldest := now.Add(-failureMemory)
	blamedAt := func(key engineKey) time.Time {
		if times := f.engines[key].blamedAt; len(times) > 0 && times[len(times)-1].After(oldest) {
			return times[len(times)-1]
		}
		return oldest
	}
	var engines []engineKey
	for key, history := range f.engines {
		if !history.failedAt.After(oldest) {
			delete(f.engines, key)
		} else if key.tenant == tenant && (!needsBlame || blamedAt(key).After(oldest)) {
			engines = append(engines, key)
		}
	}
	slices.SortFunc(engines, func(a, b engineKey) int {
		return cmp.Or(blamedAt(b).Compare(blamedAt(a)), f.engines[b].failedAt.Compare(f.engines[a].failedAt))
	})
	return engines
}

// requestFailures has the failed attempts of one request.
type requestFailures struct {
	shared   *engineFailures
	tenant   string
	attempts []*failedAttempt
}

// engines returns the replica ids of the engines that have failed the request.
func (r *requestFailures) engines() []string {
	var ids []string
	for _, attempt := range r.attempts {
		ids = append(ids, attempt.engine.replicaID)
	}
	return ids
}

// record records a failed attempt. If two engines answer with the same error, the request is at fault.
func (r *requestFailures) record(engine *gatewaypb.Engine, status int, now time.Time) {
	isAlike := false
	for _, earlier := range r.attempts {
		if earlier.status == status && status != noResponse {
			isAlike = true
			if earlier.isBlamed {
				earlier.isBlamed = false
				r.shared.withdraw(earlier)
			}
		}
	}
	attempt := &failedAttempt{engine: engineKey{r.tenant, engine.ReplicaId, engine.Url}, status: status, failedAt: now}
	if status == noResponse || status >= 500 {
		attempt.isBlamed = !isAlike && (slices.Contains(unreachableStatuses, status) || len(r.attempts) == 0)
		r.shared.record(attempt)
	}
	r.attempts = append(r.attempts, attempt)
}

// recordSuccess records that an engine has served the request, so that the earlier engines are at fault for their 5xx.
func (r *requestFailures) recordSuccess() {
	for _, attempt := range r.attempts {
		if attempt.status >= 500 && !attempt.isBlamed {
			attempt.isBlamed = true
			r.shared.record(attempt)
		}
	}
}

// avoided returns the engines that the next attempt avoids: at most half of the engines that the request may use.
func (r *requestFailures) avoided(known []*gatewaypb.Engine, request *gatewaypb.ChooseRequest, now time.Time) []string {
	// A retry also avoids the engines without blame. Otherwise two dead engines could excuse each other forever.
	suspects := r.shared.recent(r.tenant, len(r.attempts) == 0, now)
	if len(suspects) == 0 {
		return nil
	}
	listed, unlisted := allowedEngines(known, request.AllowedEngines)
	listed, unlisted = withoutEngines(listed, request.ExcludedEngines), withoutEngines(unlisted, request.ExcludedEngines)
	isListed := map[engineKey]bool{}
	for _, engine := range listed {
		isListed[engineKey{r.tenant, engine.ReplicaId, engine.Url}] = true
	}
	// The nodes have replica ids of their own for these engines.
	unlistedNames := newEngineNames(replicaIDs(unlisted))
	tried := r.engines()
	var ids []string
	for _, key := range suspects {
		mayBeUsed := isListed[key] || unlistedNames.allows(&gatewaypb.Engine{ReplicaId: key.replicaID, Url: key.url})
		if mayBeUsed && !slices.Contains(tried, key.replicaID) {
			ids = append(ids, key.replicaID)
		}
	}
	return ids[:min(len(ids), (len(listed)+len(unlisted))/2)]
}
