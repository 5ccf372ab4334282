package prefixd

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"prefixd.invalid/client/gatewaypb"
)

// The calls to nodes are tested for all clients in tests/clients.

func chat(model, messages string) *gatewaypb.ChooseRequest {
	return &gatewaypb.ChooseRequest{Body: fmt.Appendf(nil, `{"messages":[%s],"model":"%s"}`, messages, model)}
}

// learn records that a model has the engines e0 to e3.
func learn(f *fallback, model string, now time.Time) {
	response := &gatewaypb.ChooseResponse{EnginesVersion: 7}
	for i := range 4 {
		engine := &gatewaypb.Engine{ReplicaId: fmt.Sprint("e", i), Url: fmt.Sprint("http://host:", i)}
		response.Engines = append(response.Engines, engine)
	}
	f.recordAnswer(modelKey{model: model}, response, now)
}

// chosenURL returns the engine of a request that ends at once.
func chosenURL(f *fallback, request *gatewaypb.ChooseRequest, failed ...string) string {
	engine, inFlight := f.choose(newModelKey(request), request, failed)
	if inFlight != nil {
		inFlight.Finish()
	}
	return engine.GetUrl()
}

func TestOnlyTheTopLevelModelIsFound(t *testing.T) {
	for body, want := range map[string]string{
		`{"model" : "a"}`:                           "a",
		`{"metadata":{"model":"b"},"model":"a"}`:    "a",
		`{"prompt":"{\"model\":\"b\\","model":"a"}`: "a",
		`{"prompt":"model","model":"a"}`:            "a",
		`{"model":null,"prompt":"b"}`:               "",
		`]]{"model":"a`:                             "",
		`"`:                                         "",
	} {
		if got := modelOfBody([]byte(body)); got != want {
			t.Errorf("the model of %s is %q", body, got)
		}
	}
}

func TestEnginesAreNamedByIDOrURLOrAddress(t *testing.T) {
	f := newFallback()
	learn(f, "a", time.Now())
	request := chat("a", "")
	request.ExcludedEngines = []string{"e0", "http://host:1/v1", "host:2"}
	if url := chosenURL(f, request, "e3"); url != "http://host:3" {
		t.Errorf("chose %q", url)
	}
	for allowed, want := range map[string]string{"host:0": "", "other:80": "http://other:80"} {
		request.AllowedEngines = []string{allowed}
		if url := chosenURL(f, request); url != want {
			t.Errorf("chose %q of %s", url, allowed)
		}
	}
}

func TestAConversationStaysWithItsEngineUntilThatIsBusy(t *testing.T) {
	f := newFallback()
	learn(f, "a", time.Now())
	used := map[string]bool{}
	for number := range 40 {
		first := fmt.Sprintf(`{"role":"system","content":"s"},{"role":"user","content":"%d"}`, number)
		url := chosenURL(f, chat("a", first))
		if later := chosenURL(f, chat("a", first+`,{"role":"user"}`)); later != url {
			t.Errorf("conversation %d moved from %s to %s", number, url, later)
		}
		used[url] = true
	}
	busy := map[string]bool{}
	for range 12 {
		engine, _ := f.choose(modelKey{model: "a"}, chat("a", `{"role":"user"}`), nil)
		busy[engine.Url] = true
	}
	if len(used) != 4 || len(busy) != 4 {
		t.Errorf("conversations used %v, and a burst used %v", used, busy)
	}
}

func TestTheLeastRecentlyUsedModelIsForgotten(t *testing.T) {
	f := newFallback()
	start := time.Now()
	for number := range maxModels + 1 {
		learn(f, fmt.Sprint(number), start.Add(time.Duration(number)*time.Second))
	}
	if chosenURL(f, chat("0", "")) != "" || chosenURL(f, chat("1", "")) == "" {
		t.Error("only the first model must be forgotten")
	}
}

func TestAFailureExpiresAndConcernsOneTenant(t *testing.T) {
	f := newEngineFailures()
	start := time.Now()
	engine := engineKey{"a", "e0", ""}
	f.record(&failedAttempt{engine: engine, failedAt: start, isBlamed: true})
	if failed := f.recent("a", true, start.Add(failureMemory/2)); !slices.Equal(failed, []engineKey{engine}) {
		t.Errorf("failed engines: %v", failed)
	}
	// A later failure without blame doesn't prolong the blame.
	f.record(&failedAttempt{engine: engine, failedAt: start.Add(time.Second)})
	if failed := append(f.recent("b", false, start), f.recent("a", true, start.Add(failureMemory))...); failed != nil {
		t.Errorf("failed engines: %v", failed)
	}
	if f.recent("a", false, start.Add(2*failureMemory)) != nil || len(f.engines) > 0 {
		t.Errorf("the failures are kept: %v", f.engines)
	}
}

func TestUnknownModelsHaveFewChoosersAndDisplaceNoEngines(t *testing.T) {
	f := newFallback()
	learn(f, "a", time.Now())
	for number := range 2 * maxModels {
		chosenURL(f, &gatewaypb.ChooseRequest{Model: fmt.Sprint(number), AllowedEngines: []string{"host:1"}})
	}
	if len(f.choosers) != maxModels || chosenURL(f, chat("a", "")) == "" {
		t.Errorf("%d choosers, and %d models", len(f.choosers), len(f.models))
	}
}

func TestOneRequestAtATimeWaitsForTheNodesDuringAnOutage(t *testing.T) {
	f := newFallback()
	start := time.Now()
	later := start.Add(outagePause)
	f.recordUnanswered(0, start, start)
	skips := []bool{f.skipsNodes(start, time.Second), f.skipsNodes(later, time.Second), f.skipsNodes(later, time.Second)}
	learn(f, "a", later)
	skips = append(skips, f.skipsNodes(later, time.Second))
	if !slices.Equal(skips, []bool{true, false, true, false}) {
		t.Errorf("requests skip the nodes: %v", skips)
	}
}

func TestCallsThatAStallOfTheClientHasEndedAreNoOutage(t *testing.T) {
	f := newFallback()
	start, timeout := time.Now(), 500*time.Millisecond
	resumed := start.Add(3 * timeout)
	f.recordUnanswered(0, start.Add(timeout), resumed)
	f.recordUnanswered(0, start.Add(2*timeout), resumed)
	skips := []bool{f.skipsNodes(resumed, timeout)}

	// A client that is always late still notices an outage.
	late := resumed.Add(2 * timeout)
	f.recordUnanswered(0, resumed.Add(timeout), late)
	skips = append(skips, f.skipsNodes(late, timeout))
	f.recordRefusal()
	skips = append(skips, f.skipsNodes(late, timeout))
	if !slices.Equal(skips, []bool{false, true, false}) {
		t.Errorf("requests skip the nodes: %v", skips)
	}
}

func TestAFullQueueDropsEventsButClosesTheirRequests(t *testing.T) {
	queue := newProgressQueue()
	for id := range uint64(2 * maxQueuedEvents) {
		queue.add(id, "a")
		queue.push(&gatewaypb.Progress{RequestId: id, Event: gatewaypb.Progress_COMPLETED})
	}
	if calls := queue.take(true); len(calls) != maxQueuedEvents/maxEventsPerCall || !queue.stopIfIdle() {
		t.Errorf("%d calls, and %d open requests", len(calls), len(queue.open))
	}
}

func TestACallerThatGivesUpBlamesNeitherTheNodesNorTheEngine(t *testing.T) {
	client, err := New(Config{Servers: []string{startNode(t, nil).address}})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	request := client.Choose(ctx, &gatewaypb.ChooseRequest{AllowedEngines: []string{"e0", "e1"}})
	if request.Engine == nil || request.Retry(ctx, 0) {
		t.Errorf("the request is %+v", request)
	}
	if client.failures.recent("", false, time.Now()) != nil || client.fallback.skipsNodes(time.Now(), time.Second) {
		t.Error("the cancellation affects other requests")
	}
}

func TestAResponseIDEndsTheDelayOfItsBatch(t *testing.T) {
	queue := newProgressQueue()
	queue.add(1, "a")
	queue.push(&gatewaypb.Progress{RequestId: 1, Event: gatewaypb.Progress_FIRST_TOKEN})
	began := time.Now()
	queue.collect(progressDelay)
	if waited := time.Since(began); waited < progressDelay {
		t.Errorf("an ordinary event waited only %v", waited)
	}
	go queue.push(&gatewaypb.Progress{RequestId: 1, Event: gatewaypb.Progress_COMPLETED, ResponseId: "resp_1"})
	queue.collect(time.Minute)
	if waited := time.Since(began); waited >= time.Minute {
		t.Errorf("a response id waited %v", waited)
	}
}

func TestAnEmptyClusterLeavesTheEnginesForAMinuteAfterTheirLastListing(t *testing.T) {
	f := newFallback()
	key, start := modelKey{model: "a"}, time.Now()
	learn(f, "a", start)
	confirmed := start.Add(time.Hour)
	f.recordAnswer(key, &gatewaypb.ChooseResponse{EnginesVersion: 7}, confirmed)
	f.recordAnswer(key, &gatewaypb.ChooseResponse{Reason: "no_engine"}, confirmed.Add(emptyClusterGrace/2))
	if chosenURL(f, chat("a", "")) == "" {
		t.Error("the engines were forgotten too early")
	}
	f.recordAnswer(key, &gatewaypb.ChooseResponse{Reason: "no_engine"}, confirmed.Add(emptyClusterGrace))
	if url := chosenURL(f, chat("a", "")); url != "" {
		t.Errorf("chose %q", url)
	}
}

func TestAnUnknownModelLosesItsEngines(t *testing.T) {
	f := newFallback()
	learn(f, "a", time.Now())
	f.recordAnswer(modelKey{model: "a"}, &gatewaypb.ChooseResponse{Reason: "unknown_model"}, time.Now())
	if url := chosenURL(f, chat("a", "")); url != "" {
		t.Errorf("chose %q", url)
	}
}
