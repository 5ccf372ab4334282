package prefixd

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"prefixd.invalid/client/inferencecache"
)

type eventServer = grpc.ServerStreamingServer[inferencecache.CacheEvent]

// history has events 1 to 10. It sends those after the requested one, at most `count`, and then ends the stream with err.
func history(count int, err error) func(*inferencecache.StreamEventsRequest, eventServer) error {
	return func(request *inferencecache.StreamEventsRequest, stream eventServer) error {
		if sendErr := stream.SendHeader(metadata.Pairs("x-prefixd-applied-index", "3")); sendErr != nil {
			return sendErr
		}
		first := request.AfterLogIndex + 1
		for index := first; index <= 10 && index < first+uint64(count); index++ {
			if sendErr := stream.Send(&inferencecache.CacheEvent{LogIndex: index, LogPosition: 1}); sendErr != nil {
				return sendErr
			}
		}
		if err == nil {
			return hangs(stream.Context())
		}
		return err
	}
}

func TestAStreamContinuesOnAnotherNode(t *testing.T) {
	a, b := startNode(t, nil), startNode(t, nil)
	a.events = history(3, status.Error(codes.Unavailable, "the node stops"))
	b.events = history(10, nil)
	client := newClient(t, Config{}, a, b)
	stream, err := client.StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{AfterLogIndex: 2, AfterLogPosition: 1})
	if err != nil {
		t.Fatal(err)
	}
	for want := uint64(3); want <= 10; want++ {
		event, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if event.LogIndex != want {
			t.Fatalf("event %d, want %d", event.LogIndex, want)
		}
	}
	if stream.Server() != b.address {
		t.Errorf("the last event is from %s", stream.Server())
	}
}

func TestAStreamContinuesAfterEachBreak(t *testing.T) {
	node := startNode(t, nil)
	node.events = history(1, status.Error(codes.Unavailable, "the node stops"))
	stream, err := newClient(t, Config{}, node).StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for want := uint64(1); want <= 4; want++ {
		if event, err := stream.Recv(); err != nil || event.LogIndex != want {
			t.Fatalf("event %v, error %v, want event %d", event, err, want)
		}
	}
}

func TestAStreamThatBreaksBeforeItsFirstEventMissesNone(t *testing.T) {
	a, b := startNode(t, nil), startNode(t, nil)
	a.events = history(0, status.Error(codes.Unavailable, "the node stops"))
	b.events = history(10, nil)
	stream, err := newClient(t, Config{}, a, b).StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if event, err := stream.Recv(); err != nil || event.LogIndex != 4 {
		t.Errorf("event %v, error %v", event, err)
	}
}

func TestAStreamHasAPositionOnlyAfterAFinishedListing(t *testing.T) {
	started := &inferencecache.CacheEvent{ListingStarted: true}
	entry := &inferencecache.CacheEvent{Type: inferencecache.CacheEvent_PREFIX_ADDED}
	finished := &inferencecache.CacheEvent{ListingFinished: true, LogIndex: 7}
	// Each stream breaks after its events. The fourth begins a new listing, as after missed events.
	streams := [][]*inferencecache.CacheEvent{{}, {started, entry}, {started, entry, finished}, {started}, {started}}
	positions := make(chan uint64, len(streams))
	node := startNode(t, nil)
	node.events = func(request *inferencecache.StreamEventsRequest, stream eventServer) error {
		events := streams[len(positions)]
		positions <- request.AfterLogIndex
		if err := stream.SendHeader(metadata.Pairs("x-prefixd-applied-index", "3")); err != nil {
			return err
		}
		for _, event := range events {
			if err := stream.Send(event); err != nil {
				return err
			}
		}
		return status.Error(codes.Unavailable, "the node stops")
	}
	request := &inferencecache.StreamEventsRequest{SendInitialEntries: true}
	stream, err := newClient(t, Config{}, node).StreamCacheEvents(t.Context(), request)
	if err != nil {
		t.Fatal(err)
	}
	for range slices.Concat(streams...) {
		if _, err := stream.Recv(); err != nil {
			t.Fatal(err)
		}
	}
	for number, want := range []uint64{0, 0, 0, 7, 0} {
		if got := <-positions; got != want {
			t.Errorf("stream %d continues after %d, want %d", number, got, want)
		}
	}
}

func TestAStreamThatAlwaysBreaksFailsInTime(t *testing.T) {
	node := startNode(t, nil)
	node.events = history(0, status.Error(codes.Unavailable, "the node stops"))
	stream, err := newClient(t, Config{ReadTimeout: 200 * time.Millisecond}, node).StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	var unavailable *UnavailableError
	if _, err := stream.Recv(); !errors.As(err, &unavailable) {
		t.Fatalf("error %v", err)
	}
	node.mu.Lock()
	node.events = history(1, nil)
	node.mu.Unlock()
	if _, err := stream.Recv(); err != nil {
		t.Errorf("the stream does not continue after an error: %v", err)
	}
}

func TestANodeThatDoesNotOpenAStreamIsLeft(t *testing.T) {
	a, b := startNode(t, hangs), startNode(t, nil)
	b.events = history(1, nil)
	stream, err := newClient(t, Config{ReadTimeout: 400 * time.Millisecond}, a, b).StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil || stream.Server() != b.address {
		t.Errorf("error %v from %s", err, stream.Server())
	}
}

func TestTheContextEndsAStream(t *testing.T) {
	node := startNode(t, nil)
	node.events = history(0, nil)
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := newClient(t, Config{}, node).StreamCacheEvents(ctx, &inferencecache.StreamEventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	cancel()
	if _, err := stream.Recv(); !errors.Is(err, context.Canceled) {
		t.Errorf("error %v", err)
	}
}

func TestAPositionNamesItsCluster(t *testing.T) {
	clusters := make(chan string, 3)
	node := startNode(t, nil)
	node.events = func(request *inferencecache.StreamEventsRequest, stream eventServer) error {
		clusters <- request.AfterClusterId
		err := stream.SendHeader(metadata.Pairs("x-prefixd-applied-index", "3", "x-prefixd-cluster", "old"))
		if err != nil || request.AfterLogIndex == 0 {
			return err
		}
		return stream.Send(&inferencecache.CacheEvent{LogIndex: 4, ClusterId: "new"})
	}
	stream, err := newClient(t, Config{}, node).StreamCacheEvents(t.Context(), &inferencecache.StreamEventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if _, err := stream.Recv(); err != nil {
			t.Fatal(err)
		}
	}
	if got := []string{<-clusters, <-clusters, <-clusters}; !slices.Equal(got, []string{"", "old", "new"}) {
		t.Errorf("clusters %q", got)
	}
}
