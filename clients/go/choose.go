package prefixd

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"prefixd.invalid/client/gatewaypb"
)

// The nodes accept this many earlier attempts of a request.
const maxFailedAttempts = 64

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
	// IsExact is true if both counts come from confirmed token ids and the engine's reports.
	IsExact bool
	// Wait says how long the request has waited in the queue, and why.
	Wait Wait
	// ResponseID may be set to the id of a stored response of the Responses API, so that requests that refer to it go
	// to the same engine. It is sent with the next event.
	ResponseID string

	client *Client
	// request is a copy of the caller's request.
	request  *gatewaypb.ChooseRequest
	model    modelKey
	failures *requestFailures
	// While the request is open, it counts either on the nodes or in the fallback's chooser.
	progress      *progressQueue
	requestID     uint64
	inFlight      *InFlightRequest
	hasFirstToken bool
	usage         Usage
	began         time.Time
}

// Usage has the counts in a response. They let the nodes check their predictions, and explain cache misses.
type Usage struct {
	// PromptTokens includes the cached tokens. It is 0 if it isn't known.
	PromptTokens uint32
	// CachedTokens and OutputTokens are nil unless the response has them.
	CachedTokens, OutputTokens *uint32
}

// Choose chooses the engine for a request, by the engines' caches and by the requests of all gateways. The client sets
// RequestId and KnownEnginesVersion in its own copy. The body and the token ids must not change until the request ends.
//
// While the engines have no room, the request waits in the queue, for at most [Config.MaxWait] and half of the time until
// the context's deadline.
//
// Nil AllowedEngines allow all engines, and an empty list that isn't nil allows none.
//
// If the nodes can't choose in time, the client chooses among the last known engines of the model, or else among
// AllowedEngines. If there are none either, or if the nodes rule out all engines, the result's Engine is nil.
func (c *Client) Choose(ctx context.Context, request *gatewaypb.ChooseRequest) *ChosenRequest {
	return c.ChooseWithUpdates(ctx, request, nil)
}

// ChooseWithUpdates is like [Client.Choose], but calls onWait at least every 2 seconds while the request waits, so that
// the caller can send keep-alives.
func (c *Client) ChooseWithUpdates(ctx context.Context, request *gatewaypb.ChooseRequest, onWait func(Wait)) *ChosenRequest {
	p := &patience{limit: c.config.MaxWait, onWait: onWait}
	if request != nil && request.MaxWaitMs != nil {
		p.limit = time.Duration(*request.MaxWaitMs) * time.Millisecond
	}
	if deadline, ok := ctx.Deadline(); ok {
		p.limit = min(p.limit, time.Until(deadline)/2)
	}
	own := shallowCopy(request)
	failures := &requestFailures{shared: c.failures, tenant: own.TenantId}
	chosen := &ChosenRequest{client: c, request: own, model: newModelKey(own), failures: failures, began: time.Now()}
	chosen.choose(ctx, p)
	chosen.Wait = p.wait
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

// SetUsage sets the counts in the response's usage. They are sent with the next event.
func (r *ChosenRequest) SetUsage(usage Usage) {
	r.usage = usage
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

// Retry reports a failure like [ChosenRequest.Fail], and chooses an engine that hasn't failed this request, without
// waiting in the queue. It returns false if there is none, or if the context has ended. After a cancelled context, the
// engine doesn't count as failed.
func (r *ChosenRequest) Retry(ctx context.Context, httpStatus int) bool {
	if errors.Is(ctx.Err(), context.Canceled) {
		r.Close()
	}
	if r.Engine != nil && r.isOpen() {
		r.failures.record(r.Engine, httpStatus, time.Now())
		attempts := append(r.request.FailedAttempts, &gatewaypb.FailedAttempt{ReplicaId: r.Engine.ReplicaId, Status: uint32(httpStatus)})
		r.request.FailedAttempts = attempts[max(len(attempts)-maxFailedAttempts, 0):]
	}
	r.request.ElapsedMs = milliseconds(time.Since(r.began))
	// The report of the failure says whether the nodes have recorded a retry, so it waits for their answer.
	if queue, failure := r.progress, r.event(gatewaypb.Progress_FAILED, httpStatus); queue != nil {
		defer func() {
			failure.IsRetried = r.progress != nil
			queue.push(failure)
		}()
	}
	r.progress = nil
	r.Close()
	*r = ChosenRequest{Wait: r.Wait, client: r.client, request: r.request, model: r.model, failures: r.failures, began: r.began}
	if ctx.Err() != nil {
		r.Reason = ctx.Err().Error()
		return false
	}
	r.choose(ctx, &patience{})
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
		r.progress.push(r.event(event, httpStatus))
	}
}

func (r *ChosenRequest) event(event gatewaypb.Progress_Event, httpStatus int) *gatewaypb.Progress {
	return &gatewaypb.Progress{
		RequestId: r.requestID, Event: event, Status: uint32(httpStatus), ResponseId: r.ResponseID,
		PromptTokens: r.usage.PromptTokens, CachedTokens: r.usage.CachedTokens, OutputTokens: r.usage.OutputTokens,
	}
}

// choose asks the nodes for an engine, and otherwise chooses among the known engines. All calls share one deadline,
// which a wait postpones.
func (r *ChosenRequest) choose(ctx context.Context, p *patience) {
	if allowed := r.request.AllowedEngines; allowed != nil && len(allowed) == 0 {
		// The nodes would take the empty list for no limit.
		r.Reason = "none_allowed"
		return
	}
	memory, deadline := r.client.fallback, r.client.lookupDeadline()
	avoided := r.failures.avoided(memory.engines(r.model), r.request, time.Now())
	request := shallowCopy(r.request)
	request.ExcludedEngines = append(request.ExcludedEngines, r.failures.engines()...)
	request.Body = shortenedBody(request.Body, memory.maxBodyBytes())
	if memory.skipsNodes(time.Now(), r.client.config.LookupTimeout) && r.fallBack(request, avoided, "no node answers") {
		return
	}
	isOutage, err := r.askNodes(ctx, request, avoided, deadline, p)
	if err == nil && r.Engine == nil && len(avoided) > 0 {
		// Only an avoided engine may be left. This call has less time, so its failure says nothing about the nodes.
		_, err = r.askNodes(ctx, request, nil, deadline, p)
	}
	if err == nil {
		if r.Engine == nil && !slices.Contains(finalReasons, r.Reason) {
			r.fallBack(request, avoided, r.Reason)
		}
		return
	}
	code := status.Code(err)
	// A caller that has given up says nothing about the nodes.
	if ctx.Err() == nil {
		if isOutage {
			memory.recordUnanswered(len(request.Body)+4*len(request.TokenIds), deadline.Add(p.wait.Time), time.Now())
		} else {
			memory.recordRefusal()
		}
		if memory.shouldLog(code) {
			slog.Warn("prefixd: Choose failed, so the client chooses among the engines that it knows", "error", err)
		}
	}
	if !r.fallBack(request, avoided, err.Error()) && code == codes.OutOfRange {
		// The nodes still know the model's engines. After another error, the reason remains the first one.
		request.Body, request.TokenIds, request.Model = nil, nil, r.model.model
		_, _ = r.askNodes(ctx, request, avoided, deadline, p)
	}
}

// askNodes calls Choose with a new request id, and adopts the answer. isOutage is true if other calls would wait for the
// nodes in vain too.
func (r *ChosenRequest) askNodes(
	ctx context.Context, request *gatewaypb.ChooseRequest, avoided []string, deadline time.Time, p *patience,
) (isOutage bool, err error) {
	c := r.client
	call := newChooseCall(c, request, avoided, r.model, p)
	answer, err := call.send(ctx, deadline.Add(p.wait.Time))
	if err != nil {
		// Nodes that are too busy for one request may still answer another.
		return isUnanswered(err) && !call.hasMetOverload.Load(), err
	}
	r.Engine, r.Reason = answer.Engine, answer.Reason
	if r.Engine != nil {
		r.PromptTokens, r.CachedTokens, r.IsExact = int(answer.PromptTokens), int(answer.CachedTokens), answer.IsExact
		r.progress, r.requestID = c.progress, call.request.RequestId
		c.progress.preferred.Store(answer.node)
		c.openRequest(r.requestID, request.TenantId)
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
		Client:          strings.ToValidUTF8(request.GetClient(), "?"),
		Weight:          request.GetWeight(),
		Priority:        request.GetPriority(),
		Session:         strings.ToValidUTF8(request.GetSession(), "?"),
		LogId:           strings.ToValidUTF8(request.GetLogId(), "?"),
		Traceparent:     strings.ToValidUTF8(request.GetTraceparent(), "?"),
		FailedAttempts:  slices.Clone(request.GetFailedAttempts()),
		ElapsedMs:       request.GetElapsedMs(),
	}
}
