package prefixd

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"prefixd.invalid/client/gatewaypb"
)

// unknownRequest is the reason of a node that doesn't have a waiting request.
const unknownRequest = "unknown_request"

// Wait says how long a request has waited in the queue, and why.
type Wait struct {
	// Time is the time since the request was first told to wait.
	Time time.Duration
	// Reason is the latest cause, such as "cache" or "backlog". It is empty if the request hasn't waited.
	Reason string
}

// patience says how a request may wait, and has its wait so far.
type patience struct {
	limit  time.Duration
	wait   Wait
	onWait func(Wait)
}

// nodeAnswer is an answer to Choose, and its node.
type nodeAnswer struct {
	*gatewaypb.ChooseResponse
	node *node
}

// chooseCall makes the calls of Choose for one request id.
type chooseCall struct {
	client *Client
	// request has the id, and excludes the avoided engines.
	request  *gatewaypb.ChooseRequest
	model    modelKey
	patience *patience
	// hasMetOverload is true if a node has rejected an attempt with ResourceExhausted.
	hasMetOverload atomic.Bool
}

func newChooseCall(c *Client, request *gatewaypb.ChooseRequest, avoided []string, model modelKey, p *patience) *chooseCall {
	own := shallowCopy(request)
	own.RequestId = 1 + rand.Uint64N(math.MaxUint64)
	own.ExcludedEngines = append(own.ExcludedEngines, avoided...)
	own.MaxWaitMs = new(milliseconds(p.limit))
	return &chooseCall{client: c, request: own, model: model, patience: p}
}

// send calls until the request waits no longer. Without an answer it cancels the request, because a node may have chosen
// an engine, or may keep it in the queue.
func (call *chooseCall) send(ctx context.Context, deadline time.Time) (nodeAnswer, error) {
	answer, err := call.sendWhole(ctx, deadline)
	if err != nil && !isUnanswered(err) {
		return answer, err
	}
	p := call.patience
	began := time.Now().Add(-p.wait.Time)
	for err == nil && answer.RetryAfterMs > 0 && p.wait.Time < p.limit {
		p.wait = Wait{Time: time.Since(began), Reason: answer.Reason}
		if p.onWait != nil {
			p.onWait(p.wait)
		}
		select {
		case <-time.After(min(time.Duration(answer.RetryAfterMs)*time.Millisecond, p.limit-p.wait.Time)):
		case <-ctx.Done():
		}
		p.wait.Time = time.Since(began)
		answer, err = call.askAgain(ctx, answer.node)
	}
	if err != nil {
		call.client.openRequest(call.request.RequestId, call.request.TenantId)
		call.client.progress.push(&gatewaypb.Progress{RequestId: call.request.RequestId, Event: gatewaypb.Progress_CANCELLED})
	}
	return answer, err
}

// askAgain continues a waiting request by its id. It sends it whole if the node lacks it, or if its time is up.
func (call *chooseCall) askAgain(ctx context.Context, preferred *node) (nodeAnswer, error) {
	if call.patience.wait.Time < call.patience.limit {
		poll := &gatewaypb.ChooseRequest{TenantId: call.request.TenantId, WaitingRequestId: call.request.RequestId}
		answer, err := call.attempt(ctx, poll, call.client.lookupDeadline(), preferred)
		switch {
		case isUnanswered(err), err == nil && answer.RetryAfterMs > 0:
			return answer, err
		case err == nil && answer.Reason != unknownRequest:
			call.learn(answer)
			return answer, nil
		}
	}
	return call.sendWhole(ctx, call.client.lookupDeadline())
}

func (call *chooseCall) sendWhole(ctx context.Context, deadline time.Time) (nodeAnswer, error) {
	memory := call.client.fallback
	call.request.KnownEnginesVersion = memory.enginesVersion(call.model, time.Now())
	call.request.WaitedMs = milliseconds(call.patience.wait.Time)
	answer, err := call.attempt(ctx, call.request, deadline, memory.preferredNode(call.model))
	if err == nil {
		call.learn(answer)
	}
	return answer, err
}

// attempt makes the attempts of one call. All have ended when it returns.
func (call *chooseCall) attempt(
	ctx context.Context, message *gatewaypb.ChooseRequest, deadline time.Time, preferred *node,
) (nodeAnswer, error) {
	plan := callPlan{kind: read, deadline: deadline, preferred: preferred}
	return unary(ctx, call.client, plan, nil, func(ctx context.Context, node *node, options []grpc.CallOption) (nodeAnswer, error) {
		response, err := node.gateway.Choose(ctx, message, options...)
		if status.Code(err) == codes.ResourceExhausted {
			call.hasMetOverload.Store(true)
		}
		return nodeAnswer{response, node}, err
	})
}

// learn keeps what an answer says about the model's engines, and about the node for its next call.
func (call *chooseCall) learn(answer nodeAnswer) {
	call.client.fallback.recordAnswer(call.model, answer.ChooseResponse, time.Now())
	call.client.fallback.recordPreference(call.model, answer.ChooseResponse, answer.node)
}

// isUnanswered returns true if a call has timed out or was cancelled.
func isUnanswered(err error) bool {
	_, found := errors.AsType[*UnavailableError](err)
	return found
}

func milliseconds(duration time.Duration) uint32 {
	return uint32(min(max(duration.Milliseconds(), 0), math.MaxUint32))
}
