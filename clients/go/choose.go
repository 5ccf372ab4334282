package prefixd

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"prefixd.invalid/client/gatewaypb"
)

// With these reasons, the nodes have ruled out all engines, so the client doesn't fall back.
var finalReasons = []string{"none_allowed", "unknown_model", "unknown_pool"}

// ChosenRequest is a request and its engine. It counts as load of that engine until it ends, so always defer
// [ChosenRequest.Close]. Only Retry waits for a node: progress is sent in the background.
//
// It isn't safe for concurrent use.
type ChosenRequest struct {
	// Engine has the replica id, URL and headers of the engine. It is nil if there is no engine for the request.
	Engine *gatewaypb.Engine
	// Reason says why the engine was chosen, or why there is none. It begins with "fallback" unless a node has decided.
	Reason string
	// PromptTokens is the length of the prompt; 0 unless a node has chosen.
	PromptTokens int
	// CachedTokens is the part of the prompt that the engine is predicted to have cached.
	CachedTokens int
	// IsExact is true if both counts come from the model's own token ids and the engine's reports.
	IsExact bool
	// ResponseID may be set to the id of a stored response of the Responses API, so that requests that refer to it go
	// to the same engine. It is sent with the next event.
	ResponseID string

	client *Client
	// request is a copy of the caller's request.
	request  *gatewaypb.ChooseRequest
	model    modelKey
	failures *requestFailures
	// While the request is open, it counts either on a node or in the fallback's chooser.
	progress      *progressQueue
	requestID     uint64
	inFlight      *InFlightRequest
	hasFirstToken bool
}

// Choose chooses the engine for a request, by the engines' caches and by the requests of all gateways. The client sets
// RequestId and KnownEnginesVersion in its own copy. The body and the token ids must not change until the request ends.
//
// Nil AllowedEngines allow all engines, and an empty list that isn't nil allows none.
//
// If the nodes can't choose in time, the client chooses among the last known engines of the model, or else among
// AllowedEngines. If there are none either, or if the nodes rule out all engines, the result's Engine is nil.
func (c *Client) Choose(ctx context.Context, request *gatewaypb.ChooseRequest) *ChosenRequest {
	own := shallowCopy(request)
	failures := &requestFailures{shared: c.failures, tenant: own.TenantId}
	chosen := &ChosenRequest{client: c, request: own, model: newModelKey(own), failures: failures}
	chosen.choose(ctx)
	return chosen
}

// FirstToken reports that the engine has sent the first token. Further calls do nothing.
func (r *ChosenRequest) FirstToken() {
	if r.hasFirstToken || !r.isOpen() {
		return
	}
	r.hasFirstToken = true
	r.failures.recordSuccess()
	r.report(gatewaypb.Progress_FIRST_TOKEN, 0)
	if r.inFlight != nil {
		r.inFlight.FirstToken()
	}
}

// Complete reports that the engine has sent the whole response.
func (r *ChosenRequest) Complete() {
	if r.end(gatewaypb.Progress_COMPLETED, 0) {
		r.failures.recordSuccess()
	}
}

// Close reports the request as cancelled, unless it has ended already.
func (r *ChosenRequest) Close() {
	r.end(gatewaypb.Progress_CANCELLED, 0)
}

// Fail reports that the engine has failed, with its HTTP status, or with 0 if it sent none. After 0 or a 5xx, other
// requests of this client avoid the engine for 10 seconds. They avoid at most half of the engines, and none for a status
// that a retry gets too.
func (r *ChosenRequest) Fail(httpStatus int) {
	if r.Engine != nil && r.end(gatewaypb.Progress_FAILED, httpStatus) {
		r.failures.record(r.Engine, httpStatus, time.Now())
	}
}

// Retry reports a failure like [ChosenRequest.Fail], and chooses an engine that hasn't failed this request. It returns
// false if there is none, or if the context has ended. After a cancelled context, the engine doesn't count as failed.
func (r *ChosenRequest) Retry(ctx context.Context, httpStatus int) bool {
	if errors.Is(ctx.Err(), context.Canceled) {
		r.Close()
	}
	r.Fail(httpStatus)
	*r = ChosenRequest{client: r.client, request: r.request, model: r.model, failures: r.failures}
	if ctx.Err() != nil {
		r.Reason = ctx.Err().Error()
		return false
	}
	r.choose(ctx)
	return r.Engine != nil
}

func (r *ChosenRequest) isOpen() bool {
	return r.progress != nil || r.inFlight != nil
}

// end ends the request. It returns false if the request wasn't open.
func (r *ChosenRequest) end(event gatewaypb.Progress_Event, httpStatus int) bool {
	wasOpen := r.isOpen()
	r.report(event, httpStatus)
	if r.inFlight != nil {
		r.inFlight.Finish()
	}
	r.progress, r.inFlight = nil, nil
	return wasOpen
}

func (r *ChosenRequest) report(event gatewaypb.Progress_Event, httpStatus int) {
	if r.progress != nil {
		r.progress.push(&gatewaypb.Progress{
			RequestId: r.requestID, Event: event, Status: uint32(httpStatus), ResponseId: r.ResponseID,
		})
	}
}

// choose asks the nodes for an engine, and otherwise chooses among the known engines. All calls share one deadline.
func (r *ChosenRequest) choose(ctx context.Context) {
	if allowed := r.request.AllowedEngines; allowed != nil && len(allowed) == 0 {
		// The nodes would take the empty list for no limit.
		r.Reason = "none_allowed"
		return
	}
	memory, deadline := r.client.fallback, r.client.lookupDeadline()
	avoided := r.failures.avoided(memory.engines(r.model), r.request, time.Now())
	request := shallowCopy(r.request)
	request.ExcludedEngines = append(request.ExcludedEngines, r.failures.engines()...)
	if memory.skipsNodes(time.Now(), r.client.config.LookupTimeout) && r.fallBack(request, avoided, "no node answers") {
		return
	}
	isOutage, err := r.askNodes(ctx, request, avoided, deadline)
	if err == nil && r.Engine == nil && len(avoided) > 0 {
		// Only an avoided engine may be left. This call has less time, so its failure says nothing about the nodes.
		_, err = r.askNodes(ctx, request, nil, deadline)
	}
	if err == nil {
		if r.Engine == nil && !slices.Contains(finalReasons, r.Reason) {
			r.fallBack(request, avoided, r.Reason)
		}
		return
	}
	code := status.Code(err)
	// A caller that has given up says nothing about the nodes.
	if ctx.Err() == nil && memory.recordError(code, isOutage, time.Now()) {
		slog.Warn("prefixd: Choose failed, so the client chooses among the engines that it knows", "error", err)
	}
	if !r.fallBack(request, avoided, err.Error()) && code == codes.OutOfRange {
		// The nodes still know the model's engines. After another error, the reason remains the first one.
		request.Body, request.TokenIds, request.Model = nil, nil, r.model.model
		_, _ = r.askNodes(ctx, request, avoided, deadline)
	}
}

// askNodes calls Choose with a new request id, which all attempts share, and adopts the answer. isOutage is true if
// other calls would wait for the nodes in vain too.
func (r *ChosenRequest) askNodes(
	ctx context.Context, request *gatewaypb.ChooseRequest, avoided []string, deadline time.Time,
) (isOutage bool, err error) {
	type nodeAnswer struct {
		response *gatewaypb.ChooseResponse
		node     *node
	}
	c := r.client
	message := shallowCopy(request)
	message.RequestId = 1 + rand.Uint64N(math.MaxUint64)
	message.KnownEnginesVersion = c.fallback.enginesVersion(r.model, time.Now())
	message.ExcludedEngines = append(message.ExcludedEngines, avoided...)
	plan := callPlan{kind: read, deadline: deadline, preferred: c.fallback.preferredNode(r.model)}
	// All attempts have ended when the call returns.
	var mu sync.Mutex
	called, isOverloaded := map[*node]bool{}, false
	answer, err := unary(ctx, c, plan, nil, func(ctx context.Context, node *node, options []grpc.CallOption) (nodeAnswer, error) {
		response, err := node.gateway.Choose(ctx, message, options...)
		mu.Lock()
		defer mu.Unlock()
		called[node] = true
		isOverloaded = isOverloaded || status.Code(err) == codes.ResourceExhausted
		return nodeAnswer{response, node}, err
	})
	if _, isUnanswered := errors.AsType[*UnavailableError](err); isUnanswered {
		// The call has timed out or was cancelled, but a node may have chosen an engine.
		for node := range called {
			c.openRequest(node, message.RequestId, request.TenantId)
			node.progress.push(&gatewaypb.Progress{RequestId: message.RequestId, Event: gatewaypb.Progress_CANCELLED})
		}
		// Nodes that are too busy for one request may still answer another.
		return !isOverloaded, err
	}
	if err != nil {
		return false, err
	}
	response := answer.response
	c.fallback.recordAnswer(r.model, response, time.Now())
	c.fallback.recordPreference(r.model, response, answer.node)
	r.Engine, r.Reason = response.Engine, response.Reason
	if r.Engine != nil {
		r.PromptTokens, r.CachedTokens, r.IsExact = int(response.PromptTokens), int(response.CachedTokens), response.IsExact
		r.progress, r.requestID = answer.node.progress, message.RequestId
		c.openRequest(answer.node, r.requestID, request.TenantId)
	}
	return false, nil
}

// fallBack lets the client choose. It returns false if it knows no engine for the request.
func (r *ChosenRequest) fallBack(request *gatewaypb.ChooseRequest, avoided []string, cause string) bool {
	r.Reason = "fallback: " + cause
	r.Engine, r.inFlight = r.client.fallback.choose(r.model, request, avoided)
	return r.Engine != nil
}

// shallowCopy copies the fields that callers set. The copy shares the prompt, but has its own lists of engines,
// which are nil only if the originals are.
func shallowCopy(request *gatewaypb.ChooseRequest) *gatewaypb.ChooseRequest {
	return &gatewaypb.ChooseRequest{
		TenantId:        request.GetTenantId(),
		Path:            request.GetPath(),
		Body:            request.GetBody(),
		TokenIds:        request.GetTokenIds(),
		Model:           request.GetModel(),
		CacheSalt:       request.GetCacheSalt(),
		ExcludedEngines: slices.Clone(request.GetExcludedEngines()),
		AllowedEngines:  slices.Clone(request.GetAllowedEngines()),
		Pool:            request.GetPool(),
	}
}
