package prefixd

import (
	"cmp"
	"hash/maphash"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/gatewaypb"
	"prefixd.invalid/client/inferencecache"
)

const (
	// A call with a prompt of this size may be late on healthy nodes, so its failure alone is no outage.
	longPromptBytes = 64 << 10
	// If a call ends this long after its deadline, the client's process was stalled, and may have missed the answer.
	stall = 20 * time.Millisecond
	// The largest body that nodes accept with their default settings.
	defaultMaxBodyBytes = 8<<20 - 128<<10
	// Time for which requests skip the nodes after none of them has answered.
	outagePause = time.Second
	// Time after their last listing for which engines serve although the nodes know none. An emptied cluster learns
	// them again.
	emptyClusterGrace = time.Minute
	// Most models with known engines, and most models with a chooser.
	maxModels = 1024
	// Matched tokens of a conversation's usual engine. With 2, the chooser leaves it at about twice the others' load.
	affinityTokens = 2
)

// modelKey identifies the engines that can serve a request.
type modelKey struct{ tenant, pool, model string }

func newModelKey(request *gatewaypb.ChooseRequest) modelKey {
	key := modelKey{request.TenantId, request.Pool, request.Model}
	if key.model == "" {
		key.model = modelOfBody(request.Body)
	}
	return key
}

// fallback has what a client remembers between choices, and chooses an engine when the nodes don't. The rules are in
// docs/choose-reference.md. It is safe for concurrent use, and makes no calls.
type fallback struct {
	mu     sync.Mutex
	models map[modelKey]*knownEngines
	// choosers has the hash of a model's key as its key. Users can name any model, which must not displace the known
	// engines.
	choosers map[uint64]*EngineChooser
	seed     maphash.Seed
	// nextProbe is set while no node answers. It is the time at which the next request tries them.
	nextProbe time.Time
	// unansweredSince is the end of the first call that no node has answered since the latest answer.
	unansweredSince time.Time
	// bodyLimit is the size of the largest body that the nodes accept.
	bodyLimit    int
	loggedErrors map[codes.Code]bool
}

type knownEngines struct {
	version uint64
	engines []*gatewaypb.Engine
	usedAt  time.Time
	// listedAt is the time of the last answer that had this list or its version.
	listedAt time.Time
	// preferredNode is the node that has asked for the next call, or nil.
	preferredNode *node
}

// reasonsWithoutEngines are the reasons after which an empty list means that no engine of the model is in service.
var reasonsWithoutEngines = []string{"unknown_model", "no_healthy_engine", "none_allowed"}

func newFallback() *fallback {
	return &fallback{
		models:       map[modelKey]*knownEngines{},
		choosers:     map[uint64]*EngineChooser{},
		seed:         maphash.MakeSeed(),
		bodyLimit:    defaultMaxBodyBytes,
		loggedErrors: map[codes.Code]bool{},
	}
}

// enginesVersion returns the version of a model's known engines; 0 if there are none.
func (f *fallback) enginesVersion(key modelKey, now time.Time) uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	known := f.models[key]
	if known == nil {
		return 0
	}
	known.usedAt = now
	return known.version
}

// engines returns the known engines of a model, which the caller must not change.
func (f *fallback) engines(key modelKey) []*gatewaypb.Engine {
	f.mu.Lock()
	defer f.mu.Unlock()
	return cmp.Or(f.models[key], &knownEngines{}).engines
}

// recordAnswer records the answer of a node, and keeps, confirms or forgets the model's engines.
func (f *fallback) recordAnswer(key modelKey, response *gatewaypb.ChooseResponse, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.nextProbe, f.unansweredSince = time.Time{}, time.Time{}
	f.bodyLimit = cmp.Or(int(response.MaxBodyBytes), f.bodyLimit)
	known := f.models[key]
	if len(response.Engines) == 0 {
		switch {
		case known == nil:
		case response.EnginesVersion != 0:
			known.listedAt = now
		case response.Engine != nil,
			slices.Contains(reasonsWithoutEngines, response.Reason),
			response.Reason == "no_engine" && now.Sub(known.listedAt) >= emptyClusterGrace:
			delete(f.models, key)
		}
		return
	}
	if known == nil {
		if len(f.models) >= maxModels {
			f.forgetOldestModel(now)
		}
		known = &knownEngines{}
		f.models[key] = known
	}
	known.version, known.engines, known.usedAt, known.listedAt = response.EnginesVersion, response.Engines, now, now
}

// preferredNode returns the node that has asked for the next call for a model, or nil.
func (f *fallback) preferredNode(key modelKey) *node {
	f.mu.Lock()
	defer f.mu.Unlock()
	if known := f.models[key]; known != nil {
		return known.preferredNode
	}
	return nil
}

// recordPreference records whether the node of a response asks for the next call for a known model.
func (f *fallback) recordPreference(key modelKey, response *gatewaypb.ChooseResponse, answering *node) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !response.PreferThisNode {
		answering = nil
	}
	if known := f.models[key]; known != nil {
		known.preferredNode = answering
	}
}

func (f *fallback) forgetOldestModel(now time.Time) {
	var oldest modelKey
	longest := time.Duration(-1 << 63)
	for key, known := range f.models {
		if unused := now.Sub(known.usedAt); unused > longest {
			oldest, longest = key, unused
		}
	}
	delete(f.models, oldest)
}

// maxBodyBytes returns the size of the largest body that the nodes accept.
func (f *fallback) maxBodyBytes() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.bodyLimit
}

// recordUnanswered records a call that no node has answered. It begins an outage, unless a long prompt or a stall of this
// process explains it. In that case, the outage begins with a failed call that still had time left when this one ended.
func (f *fallback) recordUnanswered(promptBytes int, deadline, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	isRepeated := !f.unansweredSince.IsZero() && f.unansweredSince.Before(deadline)
	if f.unansweredSince.IsZero() {
		f.unansweredSince = now
	}
	if isRepeated || (promptBytes < longPromptBytes && now.Before(deadline.Add(stall))) {
		f.nextProbe = now.Add(outagePause)
	}
}

// recordRefusal records that a node has refused a call, which ends an outage.
func (f *fallback) recordRefusal() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.nextProbe, f.unansweredSince = time.Time{}, time.Time{}
}

// shouldLog returns true for the first error with this code.
func (f *fallback) shouldLog(code codes.Code) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	isFirst := !f.loggedErrors[code]
	f.loggedErrors[code] = true
	return isFirst
}

// skipsNodes returns true if a request shouldn't wait for the nodes. During an outage, only one request at a time does.
func (f *fallback) skipsNodes(now time.Time, callTimeout time.Duration) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if now.Before(f.nextProbe) {
		return true
	}
	if !f.nextProbe.IsZero() {
		f.nextProbe = now.Add(callTimeout)
	}
	return false
}

// choose chooses among the known engines, or else among the request's allowed engines. An avoided engine is chosen only
// if no other is left. Both results are nil if there is no engine.
func (f *fallback) choose(key modelKey, request *gatewaypb.ChooseRequest, avoided []string) (*gatewaypb.Engine, *InFlightRequest) {
	engines, unlisted := allowedEngines(f.engines(key), request.AllowedEngines)
	if len(engines) == 0 {
		engines = unlisted
	}
	engines = withoutEngines(engines, request.ExcludedEngines)
	if working := withoutEngines(engines, avoided); len(working) > 0 {
		engines = working
	}
	if len(engines) == 0 {
		return nil, nil
	}
	ids := replicaIDs(engines)
	var lookup *inferencecache.LookupRouteResponse
	if start := conversationStart(request.Body); start != nil {
		lookup = affinity(xxh3.Hash(start), ids)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	chooser := f.chooser(key)
	// The chooser forgets an idle engine that a request may not use, and takes the first of its new engines.
	first := rand.N(len(ids))
	chooser.SetEngines(slices.Concat(ids[first:], ids[:first])...)
	inFlight, err := chooser.Choose(request.TokenIds, lookup)
	if err != nil {
		return nil, nil
	}
	// The caller may change its engine.
	return proto.CloneOf(engines[slices.Index(ids, inFlight.Engine)]), inFlight
}

// chooser returns the chooser of a model. Beyond the limit, it replaces that of any other model. The caller has the lock.
func (f *fallback) chooser(key modelKey) *EngineChooser {
	hash := maphash.Comparable(f.seed, key)
	if f.choosers[hash] == nil {
		for other := range f.choosers {
			if len(f.choosers) < maxModels {
				break
			}
			delete(f.choosers, other)
		}
		f.choosers[hash] = NewEngineChooser()
	}
	return f.choosers[hash]
}

// affinity returns a lookup that favors one engine for a conversation, by rendezvous hashing.
func affinity(conversation uint64, ids []string) *inferencecache.LookupRouteResponse {
	usual := slices.MaxFunc(ids, func(a, b string) int {
		return cmp.Compare(xxh3.HashStringSeed(a, conversation), xxh3.HashStringSeed(b, conversation))
	})
	scores := []*inferencecache.ReplicaScore{{ReplicaId: usual, MatchedTokens: affinityTokens}}
	return &inferencecache.LookupRouteResponse{ReasonCode: "PREFIX_MATCH", ReplicaScores: scores}
}
