package prefixd

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/engine"
	"prefixd.invalid/client/inferencecache"
)

func TestPromptsInUseAreRepeatedAfterALoss(t *testing.T) {
	now := time.Now()
	hashes := BlockHashes(make([]uint32, 3), 1)
	blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
	expect := func(prefixes int, indexed uint64) {
		t.Helper()
		if report := blocks.report(now); len(report.Update.Prefixes) != prefixes {
			t.Fatalf("report %v, want %d prefixes", report, prefixes)
		}
		blocks.accepted(&engine.ReportResponse{Entries: &indexed}, now)
		now = now.Add(quietTime / 2)
	}
	blocks.add(hashes[:2], BlockOptions{})
	expect(2, 2)
	blocks.add(hashes[2:], BlockOptions{StartTokens: 2, Parent: hashes[1]})
	expect(2, 1)
	expect(0, 1)
	expect(3, 3)
	expect(0, 3)
	// A second, smaller loss.
	expect(0, 2)
	expect(0, 2)
	expect(3, 3)
}

func TestEachHeartbeatHasTheLatestStatistics(t *testing.T) {
	now := time.Now()
	blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{})
	for _, pressure := range []float32{0.25, 0.5} {
		blocks.setStats(&inferencecache.ReplicaStats{Pressure: pressure})
		for _, wait := range []time.Duration{0, heartbeatInterval, heartbeatInterval} {
			if got := blocks.wait(now); got != wait {
				t.Fatalf("the next report is due in %v, want %v", got, wait)
			}
			now = now.Add(wait)
			if stats := blocks.report(now).Update.Stats; stats.GetPressure() != pressure {
				t.Fatalf("statistics %v, want pressure %v", stats, pressure)
			}
		}
	}
}

func TestALargeCacheIsReportedInBatches(t *testing.T) {
	blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
	blocks.add(BlockHashes(make([]uint32, 30_000), 1), BlockOptions{})
	reported := map[string]bool{}
	for blocks.committed < blocks.changes {
		report := blocks.report(time.Now())
		if size := proto.Size(report); size > 256<<10 {
			t.Fatalf("a report has %d bytes", size)
		}
		for _, prefix := range report.Update.Prefixes {
			reported[string(prefix.PrefixHash)] = true
		}
		blocks.accepted(&engine.ReportResponse{}, time.Now())
	}
	if len(reported) != 30_000 {
		t.Errorf("%d blocks were reported", len(reported))
	}
}

func TestARegistrationIsFollowedByTheValidBlocksInTheirOrder(t *testing.T) {
	hashes := BlockHashes(make([]uint32, 100), 1)
	blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
	blocks.add(hashes, BlockOptions{})
	blocks.add(hashes[:10], BlockOptions{})
	blocks.add(hashes, BlockOptions{Adapter: "\xff"})
	blocks.add(hashes, BlockOptions{Adapter: string(make([]byte, adapterMaxBytes+1))})
	blocks.registered(&engine.RegisterResponse{})
	for position, prefix := range blocks.report(time.Now()).Update.Prefixes {
		if int(prefix.TokenCount) != position+1 {
			t.Fatalf("prefix %d is %v", position, prefix)
		}
	}
}

func TestABlockFollowsItsParentUnlessThatWouldChangeTheParent(t *testing.T) {
	hashes := BlockHashes(make([]uint32, 4), 1)
	offloaded := BlockOptions{Tier: inferencecache.CacheTier_CACHE_TIER_T2}
	for _, test := range []struct {
		change func(*cachedBlocks)
		want   []int32
	}{
		{func(*cachedBlocks) {}, []int32{2, 3, 4}},
		{func(blocks *cachedBlocks) { blocks.remove(hashes[1:2], "") }, []int32{3, 4}},
		{func(blocks *cachedBlocks) { blocks.add(hashes[:2], offloaded) }, []int32{3, 4}},
		{func(blocks *cachedBlocks) { blocks.startRound(nil) }, []int32{1, 2, 3, 4}},
	} {
		blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
		blocks.add(hashes[:2], BlockOptions{})
		blocks.report(time.Now())
		test.change(blocks)
		blocks.report(time.Now())
		blocks.add(hashes[2:], BlockOptions{StartTokens: 2, Parent: hashes[1]})
		var tokenCounts []int32
		for _, prefix := range blocks.report(time.Now()).Update.Prefixes {
			tokenCounts = append(tokenCounts, prefix.TokenCount)
		}
		if !slices.Equal(tokenCounts, test.want) {
			t.Errorf("token counts %v, want %v", tokenCounts, test.want)
		}
	}
}

func TestALaterTurnRepeatsItsBlocksOnlyInANewPeriodOrWithoutPeriods(t *testing.T) {
	now := time.Now()
	hashes := BlockHashes(make([]uint32, 8), 1)
	blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
	turn := func(length int, period uint64) int {
		blocks.add(hashes[:length], BlockOptions{})
		count := len(blocks.report(now).Update.Prefixes)
		blocks.accepted(&engine.ReportResponse{Period: period}, now)
		return count
	}
	counts := []int{turn(4, 0), turn(5, 7), turn(6, 7)}
	blocks.add(hashes[7:], BlockOptions{StartTokens: 7})
	if counts = append(counts, turn(6, 7)); !slices.Equal(counts, []int{4, 2, 6, 7}) {
		t.Fatalf("the reports have %v prefixes", counts)
	}
}
