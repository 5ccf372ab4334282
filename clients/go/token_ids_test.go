package prefixd

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"prefixd.invalid/client/inferencecache"
)

func TestAnyDecoderReadsTheEncodedTokenIDs(t *testing.T) {
	for _, largest := range []uint32{1<<21 - 1, 1 << 21} {
		ids := slices.Repeat([]uint32{0, 127, 128, 16_383, 16_384, largest}, 100)
		request := &inferencecache.LookupRouteRequest{ModelId: "m", TokenIds: ids}
		encoded, err := proto.Marshal(withEncodedTokenIDs(request))
		decoded := &inferencecache.LookupRouteRequest{}
		if err != nil || proto.Unmarshal(encoded, decoded) != nil || !proto.Equal(decoded, request) {
			t.Errorf("the ids up to %d have changed: %v", largest, err)
		}
	}
}
