package prefixd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"prefixd.invalid/client/gatewaypb"
)

const (
	maxEngineAttempts = 3
	maxRequestBytes   = 64 << 20
)

var (
	defaultBase = &http.Transport{
		DialContext:         (&net.Dialer{Timeout: 5 * time.Second}).DialContext,
		TLSHandshakeTimeout: 5 * time.Second,
		MaxIdleConnsPerHost: 100,
		// vLLM closes an idle connection after 5 s, and a request on a closed connection would count as a failure.
		IdleConnTimeout: 2 * time.Second,
	}
	errNoAddress = errors.New("prefixd: the engine has registered no valid address")
)

// Transport is an [http.RoundTripper] that sends each request to the engine that prefixd chooses, whatever host its URL
// has. It retries on other engines, and reports the response's progress while the caller reads it. If there is no engine
// for a request, the response has an error status and the header X-Prefixd-Reason.
//
// It is safe for concurrent use.
type Transport struct {
	// Client chooses the engines. It is required.
	Client *Client
	// Base reaches the engines, for instance with their CA. The default uses no HTTP proxy.
	Base http.RoundTripper
	// Prepare may change the call of Choose for a request, for instance its TenantId, which is "default", or its Client.
	Prepare func(*http.Request, *gatewaypb.ChooseRequest)
}

// Choice has the engine that has served a request, and the prediction. The fields are those of [ChosenRequest].
type Choice struct {
	Engine                     *gatewaypb.Engine
	Reason                     string
	PromptTokens, CachedTokens int
	IsExact                    bool
	Wait                       Wait
}

type choiceKey struct{}

// ChoiceOf returns the choice for a response of a [Transport]. Its Engine is nil unless an engine has sent the response.
func ChoiceOf(response *http.Response) (choice Choice) {
	if response.Request != nil {
		choice, _ = response.Request.Context().Value(choiceKey{}).(Choice)
	}
	return choice
}

// RoundTrip implements [http.RoundTripper]. If no engine succeeds, it returns the last response or the last error.
func (t *Transport) RoundTrip(request *http.Request) (*http.Response, error) {
	body, err := readBody(request)
	if err != nil {
		return nil, err
	}
	if len(body) > maxRequestBytes {
		return refusal(request, "body_too_large"), nil
	}
	ctx, chosen := request.Context(), t.choose(request, body)
	if chosen.Engine == nil {
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		return refusal(request, reasonOfNodes(chosen.Reason)), nil
	}
	for attempt := 1; ; attempt++ {
		response, err := t.send(request, body, chosen)
		status := 0
		switch {
		case err == nil && response.StatusCode < 400:
			return response, nil
		case err == nil:
			status = response.StatusCode
		case ctx.Err() != nil:
			// A time limit that the caller has set doesn't count against the engine.
			chosen.Close()
			return nil, err
		}
		if attempt == maxEngineAttempts || chosen.Reason == "stored_response" || !isRetried(status) {
			chosen.Fail(status)
		} else if chosen.Retry(ctx, status) {
			if response != nil {
				response.Body.Close()
			}
			continue
		}
		if errors.Is(err, errNoAddress) {
			return refusal(request, "no_address"), nil
		}
		return response, err
	}
}

// isRetried returns true if another engine may serve a request that has got this status. 501 means that no engine
// implements it.
func isRetried(status int) bool {
	return status == 0 || status == http.StatusTooManyRequests || status >= 500 && status != http.StatusNotImplemented
}

func (t *Transport) choose(request *http.Request, body []byte) *ChosenRequest {
	call := &gatewaypb.ChooseRequest{
		TenantId: "default", Path: request.URL.EscapedPath(), Body: body,
		LogId: request.Header.Get("X-Request-Id"), Traceparent: request.Header.Get("Traceparent"),
	}
	if strings.HasPrefix(request.Header.Get("Content-Type"), "multipart/") {
		// The nodes can't read a form, such as that of a transcription.
		call.Body, call.Model = nil, modelOfForm(body)
	}
	if t.Prepare != nil {
		t.Prepare(request, call)
	}
	return t.Client.Choose(request.Context(), call)
}

// send makes one attempt. A successful response has begun, and its body ends the chosen request.
func (t *Transport) send(original *http.Request, body []byte, chosen *ChosenRequest) (*http.Response, error) {
	request, err := requestToEngine(original, body, chosen)
	if err != nil {
		return nil, err
	}
	base := t.Base
	if base == nil {
		base = defaultBase
	}
	response, err := base.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	response.Request = request
	if response.StatusCode == http.StatusSwitchingProtocols {
		chosen.Complete()
	} else if response.StatusCode < 400 {
		// An engine sends the headers before the prefill. Until the body begins, another engine can take over.
		first := make([]byte, keptBytes)
		size, err := io.ReadAtLeast(response.Body, first, 1)
		if err != nil && err != io.EOF {
			response.Body.Close()
			return nil, err
		}
		observed := &observedBody{body: response.Body, first: first[:size], chosen: chosen}
		observed.reader = newResponseReader(original.URL.Path, response.Header)
		observed.observe(observed.first, err)
		observed.stop = context.AfterFunc(request.Context(), func() { observed.observe(nil, context.Canceled) })
		observed.ctx, response.Body = request.Context(), observed
	}
	return response, nil
}

func requestToEngine(original *http.Request, body []byte, chosen *ChosenRequest) (*http.Request, error) {
	target, err := url.Parse(strings.TrimRight(chosen.Engine.Url, "/") + "/" + strings.TrimPrefix(original.URL.EscapedPath(), "/"))
	if err != nil || chosen.Engine.Url == "" {
		return nil, errNoAddress
	}
	target.RawQuery = original.URL.RawQuery
	choice := Choice{chosen.Engine, chosen.Reason, chosen.PromptTokens, chosen.CachedTokens, chosen.IsExact, chosen.Wait}
	request := original.Clone(context.WithValue(original.Context(), choiceKey{}, choice))
	request.URL, request.Host = target, ""
	request.GetBody = func() (io.ReadCloser, error) {
		if len(body) == 0 {
			return http.NoBody, nil
		}
		return io.NopCloser(bytes.NewReader(body)), nil
	}
	request.Body, _ = request.GetBody()
	request.ContentLength, request.TransferEncoding = int64(len(body)), nil
	if request.Header == nil {
		request.Header = http.Header{}
	}
	// A compressed response would hide its tokens and its usage.
	request.Header.Set("Accept-Encoding", "identity")
	for name, value := range chosen.Engine.Headers {
		request.Header.Set(name, value)
	}
	return request, nil
}

// readBody reads and closes the body of a request. It stops once the body is too large.
func readBody(request *http.Request) ([]byte, error) {
	if request.Body == nil {
		return nil, nil
	}
	defer request.Body.Close()
	return io.ReadAll(io.LimitReader(request.Body, maxRequestBytes+1))
}

// reasonOfNodes returns why the nodes have named no engine, or "fallback" after an error, whose text is internal.
func reasonOfNodes(reason string) string {
	if reason = strings.TrimPrefix(reason, "fallback: "); strings.Contains(reason, " ") {
		return "fallback"
	}
	return reason
}

// refusal returns the answer to a request that no engine gets.
func refusal(request *http.Request, reason string) *http.Response {
	statuses := map[string]int{"unknown_model": 404, "unknown_pool": 404, "body_too_large": 413}
	status := cmp.Or(statuses[reason], http.StatusServiceUnavailable)
	body, _ := json.Marshal(map[string]map[string]string{
		"error": {"message": "prefixd has no engine for the request: " + reason, "code": reason},
	})
	return &http.Response{
		StatusCode: status, Status: fmt.Sprintf("%d %s", status, http.StatusText(status)),
		Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: http.Header{"Content-Type": {"application/json"}, "X-Prefixd-Reason": {reason}},
		Body:   io.NopCloser(bytes.NewReader(body)), ContentLength: int64(len(body)), Request: request,
	}
}

// observedBody reports the progress of a response while the caller reads it.
type observedBody struct {
	ctx  context.Context
	body io.ReadCloser
	// first has been observed, but not yet read.
	first []byte
	// stop stops waiting for the end of the context.
	stop func() bool

	// Close and the end of the context may coincide with Read.
	mu     sync.Mutex
	chosen *ChosenRequest
	// reader is nil after the end.
	reader *responseReader
}

func (b *observedBody) Read(buffer []byte) (int, error) {
	if len(b.first) > 0 {
		size := copy(buffer, b.first)
		b.first = b.first[size:]
		return size, nil
	}
	size, err := b.body.Read(buffer)
	if err != nil && err != io.EOF && b.ctx.Err() != nil {
		b.observe(buffer[:size], context.Canceled)
	} else {
		b.observe(buffer[:size], err)
	}
	return size, err
}

func (b *observedBody) Close() error {
	b.stop()
	b.observe(nil, context.Canceled)
	return b.body.Close()
}

// observe reads a chunk. An error ends the request: io.EOF as whole, context.Canceled as given up, and others as broken.
func (b *observedBody) observe(chunk []byte, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	reader := b.reader
	if reader == nil {
		return
	}
	reader.read(chunk)
	b.chosen.ResponseID = reader.responseID
	if reader.hasFirstToken {
		b.chosen.FirstToken()
	}
	if err == nil {
		return
	}
	b.reader = nil
	// Clients close a stream at its last event, before the end of the body.
	isWhole, errorStatus := reader.finish()
	if isWhole = isWhole || err == io.EOF; !isWhole {
		reader.usage.OutputTokens = nil
	}
	b.chosen.SetUsage(reader.usage)
	switch {
	case errorStatus != 0, !isWhole && err != context.Canceled:
		b.chosen.Fail(errorStatus)
	case isWhole:
		b.chosen.Complete()
	default:
		b.chosen.Close()
	}
}
