package prefixd

import (
	"slices"
	"testing"
)

func TestTheNeighboursGiveTheSameResultAsAllPrompts(t *testing.T) {
	var sorted prompts
	var all [][]uint64
	for step := range 200 {
		// One of the prompts of up to five blocks with two contents. A block's number holds all contents up to it.
		var blocks []uint64
		for last := uint64(1 + step*step*7%63); last > 1; last /= 2 {
			blocks = slices.Insert(blocks, 0, last)
		}
		for _, minCount := range []int{1, popularRequests} {
			var expected int64
			for length := 1; length <= len(blocks); length++ {
				lacks := func(other []uint64) bool { return len(other) < length || other[length-1] != blocks[length-1] }
				if len(slices.DeleteFunc(slices.Clone(all), lacks)) >= minCount {
					expected += chooserBlockTokens
				}
			}
			if found := sorted.leadingTokens(blocks, minCount); found != expected {
				t.Fatalf("step %d: %d tokens instead of %d", step, found, expected)
			}
		}
		sorted.add(blocks)
		all = append(all, blocks)
		if step%4 == 3 {
			at := step % len(all)
			sorted.remove(all[at])
			all = slices.Delete(all, at, at+1)
		}
	}
}
