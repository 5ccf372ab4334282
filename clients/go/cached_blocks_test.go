package prefixd

import (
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
	expect(1, 1)
	expect(0, 1)
	expect(3, 3)
	expect(0, 3)
}

func TestALargeCacheIsReportedInBatches(t *testing.T) {
	blocks := newCachedBlocks("t", "m", &inferencecache.RegisteredReplica{BlockTokens: 1})
	blocks.add(BlockHashes(make([]uint32, 30_000), 1), BlockOptions{})
	reported := 0
	for blocks.committed < blocks.changes {
		report := blocks.report(time.Now())
		if size := proto.Size(report); size > 256<<10 {
			t.Fatalf("a report has %d bytes", size)
		}
		reported += len(report.Update.Prefixes)
		blocks.accepted(&engine.ReportResponse{}, time.Now())
	}
	if reported != 30_000 {
		t.Errorf("%d blocks were reported", reported)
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
