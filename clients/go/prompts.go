package prefixd

import (
	"slices"
	"sort"
)

// prompts has the block hashes of some prompts, sorted, so that those which share the most with a prompt are its
// neighbours.
type prompts [][]uint64

// position returns the index of the first prompt that doesn't sort before blocks.
func (p prompts) position(blocks []uint64) int {
	return sort.Search(len(p), func(i int) bool {
		shared := sharedBlocks(p[i], blocks)
		return slices.Compare(p[i][shared:], blocks[shared:]) >= 0
	})
}

func (p *prompts) add(blocks []uint64) {
	*p = slices.Insert(*p, p.position(blocks), blocks)
}

// remove removes a prompt that was added.
func (p *prompts) remove(blocks []uint64) {
	at := p.position(blocks)
	*p = slices.Delete(*p, at, at+1)
}

// leadingTokens returns the number of leading tokens that a prompt shares with at least minCount of these prompts.
func (p prompts) leadingTokens(blocks []uint64, minCount int) int64 {
	if len(p) < minCount {
		return 0
	}
	at := p.position(blocks)
	shared := make([]int, 0, 2*popularRequests)
	for _, other := range p[max(at-minCount, 0):min(at+minCount, len(p))] {
		shared = append(shared, sharedBlocks(other, blocks))
	}
	slices.Sort(shared)
	return int64(shared[len(shared)-minCount]) * chooserBlockTokens
}

// sharedBlocks returns the number of leading blocks that two prompts share. A hash also covers all blocks before it.
func sharedBlocks(first, second []uint64) int {
	length := min(len(first), len(second))
	// Most prompts share little, so the search begins in their first cache lines.
	low, high := 0, 1
	for high <= length && first[high-1] == second[high-1] {
		low, high = high, 2*high
	}
	return low + sort.Search(min(length, high-1)-low, func(i int) bool { return first[low+i] != second[low+i] })
}
