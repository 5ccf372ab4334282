package prefixd

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"prefixd.invalid/client/gatewaypb"
)

var (
	// With these reasons, the nodes have ruled out all engines, so the client doesn't fall back.
	finalReasons = []string{"none_allowed", "unknown_model", "unknown_pool"}
	// These statuses are faults of the engine. Any other 5xx may be caused by the request.
	unreachableStatuses = []int{0, 502, 503, 504}
)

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
	// request is a copy of the caller's request. Its excluded engines include those that have failed it.
	request *gatewaypb.ChooseRequest
	model   modelKey
	isRetry bool
	// While the request is open, it counts either on a node or in the fallback's chooser.
	progress      *progressQueue
	requestID     uint64
	inFlight      *InFlightRequest
	hasFirstToken bool
}

// Choose chooses the engine for a request, by the engines' caches and by the requests of all gateways. The client sets
// RequestId and KnownEnginesVersion in its own copy. The body and the token ids must not change until the request ends.
//
// If the nodes can't choose before the context ends, the client chooses among the last known engines of the model, or
// else among AllowedEngines. If there are none either, or if the nodes rule out all engines, the result's Engine is nil.
func (c *Client) Choose(ctx context.Context, request *gatewaypb.ChooseRequest) *ChosenRequest {
	own := shallowCopy(request)
	chosen := &ChosenRequest{client: c, request: own, model: newModelKey(own)}
	chosen.choose(ctx)
	return chosen
}

// FirstToken reports that the engine has sent the first token. Further calls do nothing.
func (r *ChosenRequest) FirstToken() {
	if r.hasFirstToken {
		return
	}
	r.hasFirstToken = true
	r.report(gatewaypb.Progress_FIRST_TOKEN, 0)
	if r.inFlight != nil {
		r.inFlight.FirstToken()
	}
}

// Complete reports that the engine has sent the whole response.
func (r *ChosenRequest) Complete() {
	r.end(gatewaypb.Progress_COMPLETED, 0)
}

// Close reports the request as cancelled, unless it has ended already.
func (r *ChosenRequest) Close() {
	r.end(gatewaypb.Progress_CANCELLED, 0)
}

// Fail reports that the engine has failed, with its HTTP status, or with 0 if it sent none. After 0 or a 5xx, all
// requests of this client avoid the engine for 10 seconds. After a retry, the only 5xx with this effect are 502, 503
// and 504, because the request itself may cause the others.
func (r *ChosenRequest) Fail(httpStatus int) {
	if r.Engine == nil || !r.end(gatewaypb.Progress_FAILED, httpStatus) {
		return
	}
	if slices.Contains(unreachableStatuses, httpStatus) || (httpStatus >= 500 && !r.isRetry) {
		r.client.fallback.recordEngineFailure(r.request.TenantId, r.Engine.ReplicaId, time.Now())
	}
	r.request.ExcludedEngines = append(r.request.ExcludedEngines, r.Engine.ReplicaId)
}

// Retry reports a failure like [ChosenRequest.Fail], and chooses an engine that hasn't failed this request. It returns
// false if there is none, or if the context has ended. After a cancelled context, the engine doesn't count as failed.
func (r *ChosenRequest) Retry(ctx context.Context, httpStatus int) bool {
	if errors.Is(ctx.Err(), context.Canceled) {
		r.Close()
	}
	r.Fail(httpStatus)
	*r = ChosenRequest{client: r.client, request: r.request, model: r.model, isRetry: true}
	if ctx.Err() != nil {
		r.Reason = ctx.Err().Error()
		return false
	}
	r.choose(ctx)
	return r.Engine != nil
}

// end ends the request. It returns false if the request wasn't open.
func (r *ChosenRequest) end(event gatewaypb.Progress_Event, httpStatus int) bool {
	wasOpen := r.progress != nil || r.inFlight != nil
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

func (r *ChosenRequest) choose(ctx context.Context) {
	memory := r.client.fallback
	failed := memory.failedEngines(r.request.TenantId, time.Now())
	if memory.skipsNodes(time.Now(), r.client.config.ReadTimeout) && r.fallBack(failed, "no node answers") {
		return
	}
	err := r.askNodes(ctx, r.request, failed)
	isAvoided := func(engine string) bool { return !slices.Contains(r.request.ExcludedEngines, engine) }
	if err == nil && r.Engine == nil && slices.ContainsFunc(failed, isAvoided) {
		err = r.askNodes(ctx, r.request, nil)
	}
	if err == nil {
		if r.Engine == nil && !slices.Contains(finalReasons, r.Reason) {
			r.fallBack(failed, r.Reason)
		}
		return
	}
	code, isOutage := classifyChooseError(err)
	// A caller that has given up says nothing about the nodes.
	if ctx.Err() == nil && memory.recordError(code, isOutage, time.Now()) {
		slog.Warn("prefixd: Choose failed, so the client chooses among the engines that it knows", "error", err)
	}
	if !r.fallBack(failed, err.Error()) && code == codes.OutOfRange {
		// The nodes still know the model's engines. After another error, the reason remains the first one.
		small := shallowCopy(r.request)
		small.Body, small.TokenIds, small.Model = nil, nil, r.model.model
		_ = r.askNodes(ctx, small, failed)
	}
}

// classifyChooseError returns the code of a failed call, and whether other calls would wait for the nodes in vain too.
func classifyChooseError(err error) (code codes.Code, isOutage bool) {
	var unavailable *UnavailableError
	if !errors.As(err, &unavailable) {
		return status.Code(err), false
	}
	for _, failure := range unavailable.Failures {
		if status.Code(failure.Err) == codes.ResourceExhausted {
			// Nodes that are too busy for this request may still answer smaller ones.
			return codes.ResourceExhausted, false
		}
	}
	return codes.Unavailable, true
}

// askNodes calls Choose with a new request id, which all attempts share, and adopts the answer.
func (r *ChosenRequest) askNodes(ctx context.Context, request *gatewaypb.ChooseRequest, failed []string) error {
	type nodeAnswer struct {
		response *gatewaypb.ChooseResponse
		node     *node
	}
	c := r.client
	message := shallowCopy(request)
	message.RequestId = 1 + rand.Uint64N(math.MaxUint64)
	message.KnownEnginesVersion = c.fallback.enginesVersion(r.model, time.Now())
	message.ExcludedEngines = append(message.ExcludedEngines, failed...)
	plan := callPlan{kind: read, preferred: c.fallback.preferredNode(r.model)}
	answer, err := unary(ctx, c, plan, nil, func(ctx context.Context, node *node, options []grpc.CallOption) (nodeAnswer, error) {
		response, err := node.gateway.Choose(ctx, message, options...)
		return nodeAnswer{response, node}, err
	})
	if err != nil {
		return err
	}
	response := answer.response
	c.fallback.recordAnswer(r.model, response, time.Now())
	c.fallback.recordPreference(r.model, response, answer.node)
	r.Engine, r.Reason = response.Engine, response.Reason
	if r.Engine == nil {
		return nil
	}
	r.PromptTokens, r.CachedTokens, r.IsExact = int(response.PromptTokens), int(response.CachedTokens), response.IsExact
	r.progress, r.requestID = answer.node.progress, message.RequestId
	if r.progress.add(r.requestID, request.TenantId) {
		go c.sendProgress(answer.node)
	}
	return nil
}

// fallBack lets the client choose. It returns false if it knows no engine for the request.
func (r *ChosenRequest) fallBack(failed []string, cause string) bool {
	r.Reason = "fallback: " + cause
	r.Engine, r.inFlight = r.client.fallback.choose(r.model, r.request, failed)
	return r.Engine != nil
}

// shallowCopy copies the fields that callers set. The copy shares the prompt, but has its own lists of engines.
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
