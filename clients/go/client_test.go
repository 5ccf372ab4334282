package prefixd

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"prefixd.invalid/client/engine"
	"prefixd.invalid/client/inferencecache"
)

// fakeNode is a node that answers as a test wants. It counts its calls.
type fakeNode struct {
	inferencecache.UnimplementedInferenceCacheServer
	engine.UnimplementedEngineReportsServer
	address string
	server  *grpc.Server

	mu      sync.Mutex
	calls   int
	reports []*engine.ReportRequest
	// result is that of all reports; the zero value is for accepted ones.
	result engine.ReportResponse_Result
	// hasForgotten makes reports fail until the next registration.
	hasForgotten bool
	// answer decides what a call returns. If it is nil, calls succeed.
	answer func(context.Context) error
	// events is called for a stream of events.
	events func(*inferencecache.StreamEventsRequest, grpc.ServerStreamingServer[inferencecache.CacheEvent]) error
}

func startNode(t *testing.T, answer func(context.Context) error, options ...grpc.ServerOption) *fakeNode {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	node := &fakeNode{address: listener.Addr().String(), server: grpc.NewServer(options...), answer: answer}
	inferencecache.RegisterInferenceCacheServer(node.server, node)
	engine.RegisterEngineReportsServer(node.server, node)
	go node.server.Serve(listener)
	t.Cleanup(node.server.Stop)
	return node
}

func (n *fakeNode) called(ctx context.Context) error {
	n.mu.Lock()
	n.calls++
	answer := n.answer
	n.mu.Unlock()
	if answer == nil {
		return nil
	}
	return answer(ctx)
}

func (n *fakeNode) callCount() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.calls
}

func (n *fakeNode) LookupRoute(ctx context.Context, _ *inferencecache.LookupRouteRequest) (*inferencecache.LookupRouteResponse, error) {
	return &inferencecache.LookupRouteResponse{ReasonCode: n.address}, n.called(ctx)
}

func (n *fakeNode) PublishEvent(ctx context.Context, _ *inferencecache.CacheEvent) (*inferencecache.Ack, error) {
	return &inferencecache.Ack{ReasonCode: "NOT_TODAY"}, n.called(ctx)
}

func (n *fakeNode) ReportCacheState(stream grpc.ClientStreamingServer[inferencecache.CacheStateUpdate, inferencecache.Ack]) error {
	if err := n.called(stream.Context()); err != nil {
		return err
	}
	for {
		if _, err := stream.Recv(); err == io.EOF {
			return stream.SendAndClose(&inferencecache.Ack{Accepted: true})
		} else if err != nil {
			return err
		}
	}
}

func (n *fakeNode) Register(ctx context.Context, request *engine.RegisterRequest) (*engine.RegisterResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hasForgotten = false
	return &engine.RegisterResponse{Epoch: 7}, nil
}

func (n *fakeNode) Report(ctx context.Context, request *engine.ReportRequest) (*engine.ReportResponse, error) {
	n.mu.Lock()
	if n.hasForgotten {
		n.mu.Unlock()
		return &engine.ReportResponse{Result: engine.ReportResponse_NOT_REGISTERED}, nil
	}
	n.reports = append(n.reports, request)
	n.mu.Unlock()
	return &engine.ReportResponse{Result: cmp.Or(n.result, engine.ReportResponse_ACCEPTED)}, n.called(ctx)
}

func (n *fakeNode) StreamCacheEvents(request *inferencecache.StreamEventsRequest, stream grpc.ServerStreamingServer[inferencecache.CacheEvent]) error {
	if err := n.called(stream.Context()); err != nil {
		return err
	}
	n.mu.Lock()
	events := n.events
	n.mu.Unlock()
	return events(request, stream)
}

func fails(code codes.Code) func(context.Context) error {
	return func(context.Context) error { return status.Error(code, "set to fail") }
}

func hangs(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// newClient returns a client that tries the nodes in this order at first. A busy machine causes no hedges or probes.
func newClient(t *testing.T, config Config, nodes ...*fakeNode) *Client {
	t.Helper()
	for _, node := range nodes {
		config.Servers = append(config.Servers, node.address)
	}
	// The default of a lookup is too short for a busy machine.
	config.ReadTimeout = cmp.Or(config.ReadTimeout, 2*time.Second)
	client, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	for _, health := range client.nodes.health {
		health.turn = 0
		health.minDelay = maxDelay
		health.firstBackoff = maxBackoff
	}
	return client
}

func lookup(t *testing.T, client *Client) string {
	t.Helper()
	response, err := client.LookupRoute(t.Context(), &inferencecache.LookupRouteRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return response.ReasonCode
}

func TestHealthyNodesTakeTurns(t *testing.T) {
	a, b := startNode(t, nil), startNode(t, nil)
	client := newClient(t, Config{}, a, b)
	for range 10 {
		lookup(t, client)
	}
	if a.callCount() != 5 || b.callCount() != 5 {
		t.Errorf("%d and %d calls", a.callCount(), b.callCount())
	}
}

func TestTheBackoffOfANodeDoubles(t *testing.T) {
	failed := &node{}
	health := newNodeHealth(read)
	health.setNodes([]*node{{}, failed}, 0)
	start := time.Now()
	health.avoid(failed, start, noAnswer)
	var probes []int
	for second := range 100 {
		if health.takeProbe(start.Add(time.Duration(second)*time.Second)) == failed {
			probes = append(probes, second)
		}
	}
	if !slices.Equal(probes, []int{1, 3, 7, 15, 31, 61, 91}) {
		t.Errorf("probes after %v seconds", probes)
	}
}

func TestOptionsReceiveTheHeaderOfTheChosenAnswer(t *testing.T) {
	stale := func(ms string) func(context.Context) error {
		return func(ctx context.Context) error { return grpc.SetHeader(ctx, metadata.Pairs("x-prefixd-stale-ms", ms)) }
	}
	client := newClient(t, Config{}, startNode(t, stale("5000")), startNode(t, stale("18446744073709551615")))
	var header metadata.MD
	if _, err := client.LookupRoute(t.Context(), &inferencecache.LookupRouteRequest{}, grpc.Header(&header)); err != nil {
		t.Fatal(err)
	}
	if staleness(header) != 5*time.Second {
		t.Errorf("header %v", header)
	}
}

func TestOtherNodesAnswerForAFailedOne(t *testing.T) {
	for name, answer := range map[string]func(context.Context) error{
		"unavailable": fails(codes.Unavailable), "overloaded": fails(codes.ResourceExhausted), "silent": hangs,
	} {
		t.Run(name, func(t *testing.T) {
			bad, good := startNode(t, answer), startNode(t, nil)
			client := newClient(t, Config{ReadTimeout: 600 * time.Millisecond}, bad, good)
			for range 4 {
				if server := lookup(t, client); server != good.address {
					t.Errorf("%s answered", server)
				}
			}
			if bad.callCount() != 1 {
				t.Errorf("the failed node was called %d times", bad.callCount())
			}
		})
	}
}

func TestARejectedCallIsNotRepeated(t *testing.T) {
	a, b := startNode(t, fails(codes.InvalidArgument)), startNode(t, nil)
	_, err := newClient(t, Config{}, a, b).LookupRoute(t.Context(), &inferencecache.LookupRouteRequest{})
	var refused *RefusedError
	if !errors.As(err, &refused) || refused.Server != a.address || status.Code(err) != codes.InvalidArgument {
		t.Errorf("error %v", err)
	}
	if b.callCount() != 0 {
		t.Error("another node was called")
	}
}

func TestAnUnreachableClusterFailsInTime(t *testing.T) {
	a, b := startNode(t, hangs), startNode(t, nil)
	b.server.Stop()
	client := newClient(t, Config{ReadTimeout: 200 * time.Millisecond}, a, b)
	started := time.Now()
	_, err := client.LookupRoute(t.Context(), &inferencecache.LookupRouteRequest{})
	var unavailable *UnavailableError
	if !errors.As(err, &unavailable) || !errors.Is(err, context.DeadlineExceeded) || len(unavailable.Failures) != 2 {
		t.Fatalf("error %v", err)
	}
	if !strings.Contains(err.Error(), a.address) || !strings.Contains(err.Error(), "connection refused") {
		t.Errorf("error %v", err)
	}
	if elapsed := time.Since(started); elapsed > 5*time.Second {
		t.Errorf("the error took %v", elapsed)
	}
}

func TestTheContextEndsACall(t *testing.T) {
	node := startNode(t, hangs)
	client := newClient(t, Config{ReadTimeout: time.Hour}, node)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		for node.callCount() == 0 {
			time.Sleep(time.Millisecond)
		}
		cancel()
	}()
	_, err := client.LookupRoute(ctx, &inferencecache.LookupRouteRequest{})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("error %v", err)
	}
}

func TestCallsToAFrozenNodeEndAtTheirDeadline(t *testing.T) {
	// The kernel accepts connections, but nothing reads them.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	const timeout = 100 * time.Millisecond
	config := Config{ReadTimeout: timeout, WriteTimeout: timeout, ConnectTimeout: time.Minute}
	client := newClient(t, config, &fakeNode{address: listener.Addr().String()})
	started := time.Now()
	_, lookupErr := client.LookupRoute(t.Context(), &inferencecache.LookupRouteRequest{})
	_, reportErr := client.ReportCacheState(t.Context(), nil)
	_, streamErr := client.StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{})
	reporter := client.ReportEngine("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 16})
	reporter.Clear()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	flushErr := reporter.Flush(ctx)
	reporter.Close()
	for i, err := range []error{lookupErr, reportErr, streamErr, flushErr} {
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("call %d: error %v", i, err)
		}
	}
	if elapsed := time.Since(started); elapsed > 5*time.Second {
		t.Errorf("the calls took %v", elapsed)
	}
}

func TestWritesThatAreNotAccepted(t *testing.T) {
	client := newClient(t, Config{}, startNode(t, nil))
	_, err := client.PublishEvent(t.Context(), &inferencecache.CacheEvent{})
	var notAccepted *NotAcceptedError
	if !errors.As(err, &notAccepted) || notAccepted.ReasonCode != "NOT_TODAY" {
		t.Errorf("error %v", err)
	}
}

func TestAReportIsRepeatedOnTheNextNode(t *testing.T) {
	a, b := startNode(t, fails(codes.Unavailable)), startNode(t, nil)
	updates := make([]*inferencecache.CacheStateUpdate, 100)
	for i := range updates {
		updates[i] = &inferencecache.CacheStateUpdate{ReplicaId: "r"}
	}
	if _, err := newClient(t, Config{}, a, b).ReportCacheState(t.Context(), updates); err != nil {
		t.Error(err)
	}
}

func TestARepeatedReportKeepsItsNumber(t *testing.T) {
	a, b := startNode(t, fails(codes.Unavailable)), startNode(t, nil)
	client := newClient(t, Config{}, b, a)
	reporter := client.ReportEngine("t", "m", &inferencecache.RegisteredReplica{ReplicaId: "r"})
	if err := reporter.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	reporter.Close()
	if len(a.reports) != 1 || a.reports[0].Sequence != 1 {
		t.Errorf("the first node got %v", a.reports)
	}
	last := b.reports[len(b.reports)-1]
	if b.reports[0].Sequence != 1 || last.Sequence < 2 || last.Epoch != 7 || !last.Leaving {
		t.Errorf("the second node got %v", b.reports)
	}
}

func TestAReplacedReporterStops(t *testing.T) {
	node := startNode(t, nil)
	node.result = engine.ReportResponse_REPLACED
	reporter := newClient(t, Config{}, node).ReportEngine("t", "m", &inferencecache.RegisteredReplica{})
	if err := reporter.Flush(t.Context()); !errors.Is(err, ErrReplaced) {
		t.Errorf("error %v", err)
	}
	reporter.Close()
	if calls := node.callCount(); calls != 1 {
		t.Errorf("%d reports", calls)
	}
}

func TestTheWholeCacheFollowsEachLossOfTheRegistration(t *testing.T) {
	node := startNode(t, nil)
	reporter := newClient(t, Config{}, node).ReportEngine("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
	defer reporter.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	for round := range 3 {
		reporter.AddTokens([]uint32{uint32(round)}, PromptOptions{})
		if err := reporter.Flush(ctx); err != nil {
			t.Fatal(err)
		}
		reported := map[string]bool{}
		node.mu.Lock()
		for _, report := range node.reports {
			for _, prefix := range report.Update.Prefixes {
				reported[string(prefix.PrefixHash)] = true
			}
		}
		node.reports = nil
		node.hasForgotten = true
		node.mu.Unlock()
		if len(reported) != round+1 {
			t.Fatalf("%d blocks in round %d", len(reported), round)
		}
	}
}

func TestTheTokenIsSent(t *testing.T) {
	node := startNode(t, func(ctx context.Context) error {
		if values := metadata.ValueFromIncomingContext(ctx, "authorization"); !slices.Equal(values, []string{"Bearer secret"}) {
			return status.Errorf(codes.Unauthenticated, "%v", values)
		}
		return nil
	})
	lookup(t, newClient(t, Config{Token: "secret\n"}, node))
}

func TestInvalidServers(t *testing.T) {
	for _, servers := range [][]string{nil, {"localhost"}, {""}, {"127.0.0.1:1", "[::1"}} {
		_, err := New(Config{Servers: servers})
		if _, ok := errors.AsType[*ConfigError](err); !ok {
			t.Errorf("%q: error %v", servers, err)
		}
	}
}

func TestEventsWaitForTheirCommit(t *testing.T) {
	node := startNode(t, func(ctx context.Context) error {
		if values := metadata.ValueFromIncomingContext(ctx, "x-prefixd-ack"); !slices.Equal(values, []string{"commit"}) {
			return status.Errorf(codes.InvalidArgument, "%v", values)
		}
		return nil
	})
	// The fake node declines every event that passes the check of the header.
	_, err := newClient(t, Config{}, node).PublishEvent(t.Context(), &inferencecache.CacheEvent{})
	if _, ok := errors.AsType[*NotAcceptedError](err); !ok {
		t.Errorf("error %v", err)
	}
}
