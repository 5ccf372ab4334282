package prefixd

import (
	"cmp"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/gatewaypb"
	"prefixd.invalid/client/inferencecache"
)

const (
	// Time for which all requests avoid an engine that has failed.
	failureMemory = 10 * time.Second
	// Time for which requests skip the nodes after none of them has answered.
	outagePause = time.Second
	// Time after their last listing for which engines serve although the nodes know none. An emptied cluster learns
	// them again.
	emptyClusterGrace = time.Minute
	// Most models whose engines are remembered.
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

type engineKey struct{ tenant, replicaID string }

// fallback has what a client remembers between choices, and chooses an engine when the nodes don't. The rules are in
// docs/index/client-failover.md. It is safe for concurrent use, and makes no calls.
type fallback struct {
	mu     sync.Mutex
	models map[modelKey]*knownEngines
	// chooser is for the requests whose model has no known engines.
	chooser *EngineChooser
	// failures has the time of each engine's latest failure.
	failures map[engineKey]time.Time
	// nextProbe is set while no node answers. It is the time at which the next request tries them.
	nextProbe    time.Time
	loggedErrors map[codes.Code]bool
}

type knownEngines struct {
	version uint64
	engines []*gatewaypb.Engine
	chooser *EngineChooser
	usedAt  time.Time
	// listedAt is the time of the last answer that had this list or its version.
	listedAt time.Time
	// preferredNode is the node that has asked for the next call, or nil.
	preferredNode *node
}

func newFallback() *fallback {
	return &fallback{
		models:       map[modelKey]*knownEngines{},
		chooser:      NewEngineChooser(),
		failures:     map[engineKey]time.Time{},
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

// recordAnswer records the answer of a node, and keeps, confirms or forgets the model's engines.
func (f *fallback) recordAnswer(key modelKey, response *gatewaypb.ChooseResponse, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.nextProbe = time.Time{}
	known := f.models[key]
	if len(response.Engines) == 0 {
		switch {
		case known == nil:
		case response.EnginesVersion != 0:
			known.listedAt = now
		case response.Reason == "unknown_model",
			response.Reason == "no_engine" && now.Sub(known.listedAt) >= emptyClusterGrace:
			delete(f.models, key)
		}
		return
	}
	if known == nil {
		if len(f.models) >= maxModels {
			f.forgetOldestModel(now)
		}
		known = &knownEngines{chooser: NewEngineChooser()}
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

// recordError records a failed call. It returns true for the first error with this code.
func (f *fallback) recordError(code codes.Code, isOutage bool, now time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.nextProbe = time.Time{}
	if isOutage {
		f.nextProbe = now.Add(outagePause)
	}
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

func (f *fallback) recordEngineFailure(tenant, replicaID string, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failures[engineKey{tenant, replicaID}] = now
}

// failedEngines returns the engines of a tenant that have failed recently.
func (f *fallback) failedEngines(tenant string, now time.Time) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	var failed []string
	for key, failedAt := range f.failures {
		if now.Sub(failedAt) >= failureMemory {
			delete(f.failures, key)
		} else if key.tenant == tenant {
			failed = append(failed, key.replicaID)
		}
	}
	return failed
}

// choose chooses among the known engines, or else among the request's allowed engines. A failed engine is chosen only
// if no other is left. Both results are nil if there is no engine.
func (f *fallback) choose(key modelKey, request *gatewaypb.ChooseRequest, failed []string) (*gatewaypb.Engine, *InFlightRequest) {
	start := conversationStart(request.Body)
	conversation := xxh3.Hash(start)
	f.mu.Lock()
	defer f.mu.Unlock()
	known := cmp.Or(f.models[key], &knownEngines{chooser: f.chooser})
	engines := withoutEngines(allowedEngines(known.engines, request.AllowedEngines), request.ExcludedEngines)
	if working := withoutEngines(engines, failed); len(working) > 0 {
		engines = working
	}
	var ids []string
	for _, engine := range engines {
		ids = append(ids, engine.ReplicaId)
	}
	known.chooser.SetEngines(ids...)
	var lookup *inferencecache.LookupRouteResponse
	if start != nil && len(ids) > 0 {
		lookup = affinity(conversation, ids)
	}
	inFlight, err := known.chooser.Choose(request.TokenIds, lookup)
	if err != nil {
		return nil, nil
	}
	// The caller may change its engine.
	return proto.CloneOf(engines[slices.Index(ids, inFlight.Engine)]), inFlight
}

// allowedEngines returns the known engines that are allowed. If there are none, the allowed names are the engines.
func allowedEngines(known []*gatewaypb.Engine, allowed []string) []*gatewaypb.Engine {
	var engines []*gatewaypb.Engine
	for _, engine := range known {
		if len(allowed) == 0 || isListed(engine, allowed) {
			engines = append(engines, engine)
		}
	}
	if len(engines) == 0 {
		for _, name := range allowed {
			engines = append(engines, &gatewaypb.Engine{ReplicaId: name, Url: urlOfName(name)})
		}
	}
	return engines
}

func withoutEngines(engines []*gatewaypb.Engine, names []string) []*gatewaypb.Engine {
	return slices.DeleteFunc(slices.Clone(engines), func(engine *gatewaypb.Engine) bool { return isListed(engine, names) })
}

// urlOfName returns the URL of an engine that is named by a URL or as HOST:PORT. It is empty for any other name.
func urlOfName(name string) string {
	if strings.Contains(name, "://") {
		return strings.TrimRight(name, "/")
	}
	_, port, _ := net.SplitHostPort(name)
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return ""
	}
	return "http://" + name
}

// isListed returns true if one of the names is the engine's replica id, URL or HOST:PORT.
func isListed(engine *gatewaypb.Engine, names []string) bool {
	address := hostAndPort(engine.Url)
	return slices.ContainsFunc(names, func(name string) bool {
		return name == engine.ReplicaId || (address != "" && hostAndPort(name) == address)
	})
}

func hostAndPort(url string) string {
	_, rest, isURL := strings.Cut(url, "://")
	if !isURL {
		// A replica id such as HOST:PORT/1 names one rank of an engine, so only a URL loses its path.
		return url
	}
	address, _, _ := strings.Cut(rest, "/")
	return address
}

// affinity returns a lookup that favors one engine for a conversation, by rendezvous hashing.
func affinity(conversation uint64, ids []string) *inferencecache.LookupRouteResponse {
	usual := slices.MaxFunc(ids, func(a, b string) int {
		return cmp.Compare(xxh3.HashStringSeed(a, conversation), xxh3.HashStringSeed(b, conversation))
	})
	scores := []*inferencecache.ReplicaScore{{ReplicaId: usual, MatchedTokens: affinityTokens}}
	return &inferencecache.LookupRouteResponse{ReasonCode: "PREFIX_MATCH", ReplicaScores: scores}
}
